- id: field-validation-of-create
  rows: [210, 212]
  title: A create refuses unknown and duplicate fields, warns of them, or drops them silently
  steps:
  - request: {method: POST, path: "${flunders}", query: &strict {fieldValidation: Strict}, body: &bad '{"metadata":{"name":"a"},"spec":{"foo":1,"reference":"r","reference":"s"}}'}
    expect:
      status: 400
      body: {message: 'Flunder in version "v1alpha1" cannot be handled as a Flunder: strict decoding error: unknown field "spec.foo", duplicate field "spec.reference"'}
  - request: {method: POST, path: "${flunders}", query: {dryRun: All}, body: *bad}
    expect: {status: 201, headers: &warns {warning: {$contains: '299 - "unknown field \"spec.foo\""'}}, body: &dropped {spec: {foo: {$absent: true}}}}
  - request: {method: POST, path: "${flunders}", query: &ignore {fieldValidation: Ignore}, body: *bad}
    expect: {status: 201, headers: &silent {warning: {$notContains: field}}, body: *dropped}

- id: field-validation-of-update
  rows: [210]
  title: A PUT refuses unknown fields, warns of them, or drops them silently
  steps:
  - &create
    request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PUT, path: "${flunders}/a", query: *strict, body: &put {metadata: {name: a, resourceVersion: "${rv}"}, spec: {reference: r, foo: 1}}}
    expect: {status: 400, body: {message: {$contains: 'strict decoding error: unknown field "spec.foo"'}}}
  - request: {method: PUT, path: "${flunders}/a", query: {fieldValidation: Warn}, body: *put}
    expect: {status: 200, headers: *warns, body: *dropped}
  - request: {method: PUT, path: "${flunders}/a", query: *ignore, body: *put}
    expect: {status: 200, headers: *silent, body: *dropped}

- id: strict-patch
  rows: [210, 211]
  title: A strict patch with an unknown or duplicate field gets 400
  oracleDisagrees: k8s.io/apiserver/pkg/endpoints/handlers/patch.go (the same error is 422 for a patch)
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", query: *strict, headers: &merge {content-type: application/merge-patch+json}, body: {spec: {foo: 1}}}
    expect: {status: 400, body: {message: {$contains: 'strict decoding error: unknown field "spec.foo"'}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *strict, headers: *merge, body: '{"spec":{"reference":"s","reference":"t"}}'}
    expect: {status: 400, body: {message: {$contains: 'duplicate field "spec.reference"'}}}

- id: field-validation-of-patch
  rows: [210]
  title: A patch warns of unknown fields, or drops them silently
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {spec: {foo: 1}}}
    expect: {status: 200, headers: *warns, body: *dropped}
  - request: {method: PATCH, path: "${flunders}/a", headers: &json {content-type: application/json-patch+json}, body: [{op: add, path: /spec/foo, value: 1}]}
    expect: {status: 200, headers: *warns, body: *dropped}
  - request: {method: PATCH, path: "${flunders}/a", query: *ignore, headers: *merge, body: {spec: {foo: 1}}}
    expect: {status: 200, headers: *silent, body: *dropped}

- id: strict-metadata-and-yaml
  rows: [211]
  title: Strict validation includes the metadata, and duplicates in YAML
  steps:
  - request: {method: POST, path: "${flunders}", query: *strict, body: {metadata: {name: a, stickers: {a: b}}}}
    expect: {status: 400, body: {message: {$contains: 'unknown field "metadata.stickers"'}}}
  - request: {method: POST, path: "${flunders}", query: *strict, headers: {content-type: application/yaml}, body: "metadata:\n  name: a\n  name: b\n"}
    expect: {status: 400}
    ignore: &decoder {/body/message: each decoder has its own words}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: {fieldManager: m, fieldValidation: Strict}
      headers: {content-type: application/apply-patch+yaml}
      body: "apiVersion: wardle.example.com/v1alpha1\nkind: Flunder\nmetadata:\n  name: a\n  name: a\n"
    expect: {status: 400}
    ignore: *decoder

- id: strict-json-patch
  rows: [211]
  title: An operation of a JSON patch may have unknown members
  deviation: unknown members of an operation of a JSON patch are ignored, as RFC 6902 says; unknown fields in its result are reported
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: [{op: add, path: /spec/reference, value: s, foo: 1}]}
    expect: {status: 200, headers: *silent}

- id: warning-format
  rows: [212]
  title: Each warning is a quoted header of its own, and is sent once
  steps:
  - request: {method: POST, path: "${flunders}", body: '{"metadata":{"name":"a"},"spec":{"a\"b":1,"c\\d":1,"reference":"r","reference":"r","reference":"r"}}'}
    expect:
      status: 201
      headers: {warning: {$allOf: [{$contains: '299 - "unknown field \"spec.a\\\"b\""'}, {$contains: '299 - "unknown field \"spec.c\\\\d\""'}]}}

- id: warning-budget
  rows: [212]
  title: Above 4096 characters in all, each warning is cut to 256
  variables: {a: a, b: b}
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {"${a*3000}": 1}}}
    expect: {status: 201, headers: {warning: {$contains: "${a*3000}"}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}, spec: {"${a*3000}": 1, "${b*3000}": 1}}}
    expect: {status: 201, headers: {warning: {$allOf: [{$contains: "${b*236}"}, {$notContains: "${a*237}"}]}}}
