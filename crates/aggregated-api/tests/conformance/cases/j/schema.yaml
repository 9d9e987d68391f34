# The oracle of these cases is a CustomResourceDefinition with the schema of our kind.

- id: schema-defaults
  rows: [107, 167]
  title: Defaults are set at every depth, and no other fields
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, parts: [{name: x}, {name: "z", copies: 3}]}}}
    expect: {status: 201, body: {spec: {owner: me, size: Medium, count: 10, inner: {enabled: true}, parts: [{name: x, copies: 1}, {name: "z", copies: 3}], code: {$absent: true}, ratio: {$absent: true}}, status: {$absent: true}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: b}, spec: {owner: me, inner: {}, size: Small, count: 100, port: http, ratio: 0.5, env: {A: b}}}}
    expect: {status: 201, body: {spec: {size: Small, count: 100, inner: {enabled: true}, port: http, ratio: 0.5, env: {A: b}}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: c}, spec: {owner: me, inner: {enabled: false}, port: 80}}}
    expect: {status: 201, body: {spec: {inner: {enabled: false}, port: 80}}}
  - request: {path: "${gadgets}"}
    expect: {status: 200, body: {items: {$length: 3}}}
    ignore: {/body/metadata/continue: "lists of untyped definitions carry an empty one"}

- id: schema-nulls
  rows: [98]
  title: A null is kept where it is allowed, replaced by a default, and dropped otherwise
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, remark: null}}}
    expect: {status: 201}
    ignore: {/body/spec/remark: "a null is kept by untyped definitions; a typed kind leaves it out, as Go types do"}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: b}, spec: {owner: me, size: null, count: null, inner: null}}}
    expect: {status: 201, body: {spec: {size: Medium, count: 10, inner: {enabled: true}}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: c}, spec: {owner: null}}}
    expect: {status: 422}

- id: schema-bounds
  rows: [107]
  title: Each field that violates the schema is reported
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {}}}
    expect: {status: 422, body: {reason: Invalid, details: {kind: Gadget, group: schema.example.com, causes: [{field: spec.owner, reason: FieldValueRequired}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}}}
    expect: {status: 422, body: {details: {causes: [{field: spec, reason: FieldValueRequired}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, count: 101}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.count}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, count: 0}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.count}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, size: Huge}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.size, reason: FieldValueNotSupported}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, code: X}}}
    expect: {status: 422}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, code: abcdefghi}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.code, reason: FieldValueTooLong}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, parts: [{name: a}, {name: b}, {name: c}, {name: d}]}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.parts, reason: FieldValueTooMany}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, parts: [{copies: 1}]}}}
    expect: {status: 422, body: {details: {causes: [{field: "spec.parts[0].name", reason: FieldValueRequired}]}}}

- id: schema-types
  rows: [108]
  title: The error for a value of the wrong type names the field
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: 1}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.owner, reason: FieldValueTypeInvalid}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, count: many}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.count, reason: FieldValueTypeInvalid}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, inner: [1]}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.inner, reason: FieldValueTypeInvalid}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, parts: {}}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.parts, reason: FieldValueTypeInvalid}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, env: {A: 1}}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.env.A, reason: FieldValueTypeInvalid}]}}}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, port: true}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.port, reason: FieldValueTypeInvalid}]}}}

- id: schema-numbers
  rows: [98]
  title: A whole number is an integer in any notation
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", headers: {content-type: application/json}, body: '{"apiVersion":"schema.example.com/v1","kind":"Gadget","metadata":{"name":"a"},"spec":{"owner":"me","count":30.0}}'}
    expect: {status: 201, body: {spec: {count: 30}}}
  - request: {method: POST, path: "${gadgets}", headers: {content-type: application/json}, body: '{"apiVersion":"schema.example.com/v1","kind":"Gadget","metadata":{"name":"b"},"spec":{"owner":"me","count":30.5}}'}
    expect: {status: 422, body: {reason: Invalid}}
    ignore: {/body/details/causes: "upstream adds one that names no field", /body/message: the same}

- id: schema-pruning
  rows: [98, 99, 167, 210]
  title: Unknown fields are dropped, reported or refused, as fieldValidation says
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", query: {fieldValidation: Ignore}, body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, foo: 1, inner: {bar: 2}}, other: 3}}
    expect: {status: 201, headers: {warning: {$absent: true}}, body: {other: {$absent: true}, spec: {foo: {$absent: true}, inner: {bar: {$absent: true}}}}}
  - request: {method: POST, path: "${gadgets}", query: {fieldValidation: Warn}, body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: b}, spec: {owner: me, foo: 1, parts: [{name: x, bar: 2}]}}}
    expect: {status: 201, headers: {warning: {$present: true}}}
  - request: {method: POST, path: "${gadgets}", query: {fieldValidation: Strict}, body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: c}, spec: {owner: me, foo: 1, parts: [{name: x, bar: 2}]}}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: schema-changes
  rows: [107, 167]
  title: The result of an update is defaulted and validated as a whole
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, count: 5, code: abc}}}
    expect: {status: 201, body: {metadata: {generation: 1}}}
  - request: {method: PATCH, path: "${gadgets}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {count: null, code: null}}}
    expect: {status: 200, body: {metadata: {generation: 2}, spec: {count: 10, code: {$absent: true}}}}
  - request: {method: PATCH, path: "${gadgets}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {count: 1000}}}
    expect: {status: 422, body: {details: {name: a, causes: [{field: spec.count}]}}}
  - request: {method: PATCH, path: "${gadgets}/a", headers: {content-type: application/json-patch+json}, body: [{op: add, path: /spec/parts, value: [{name: p}]}]}
    expect: {status: 200, body: {metadata: {generation: 3}, spec: {parts: [{name: p, copies: 1}]}}}
  - request: {method: PATCH, path: "${gadgets}/a", headers: {content-type: application/merge-patch+json}, body: {status: {phase: Done}}}
    expect: {status: 200, body: {metadata: {generation: 3}, status: {$absent: true}}}
  - request: {method: PATCH, path: "${gadgets}/a/status", headers: {content-type: application/merge-patch+json}, body: {spec: {owner: you}, status: {phase: Done}}}
    expect: {status: 200, body: {metadata: {generation: 3}, spec: {owner: me}, status: {phase: Done}}}
  - request: {method: PATCH, path: "${gadgets}/a/status", headers: {content-type: application/merge-patch+json}, body: {status: {phase: 7}}}
    expect: {status: 422, body: {details: {causes: [{field: status.phase, reason: FieldValueTypeInvalid}]}}}
    ignore: {/body/details/causes/0/message: "definitions validate the status alone and say phase there", /body/message: the same}
  - request: {path: "${gadgets}/a/status"}
    expect: {status: 200, body: {kind: Gadget, status: {phase: Done}}}

- id: schema-table
  rows: [94]
  title: A table has the declared columns
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: me, count: 5}}}
    expect: {status: 201}
  - request: {path: "${gadgets}", headers: {accept: "application/json;as=Table;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, body: {kind: Table}}
  - request: {path: "${gadgets}/a", headers: {accept: "application/json;as=Table;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, body: {kind: Table, rows: {$length: 1}}}

- id: schema-discovery
  rows: [36]
  title: Short names, categories and the status are in discovery
  routes: [aggregated]
  steps:
  - request: {path: /apis/schema.example.com/v1}
    expect: {status: 200, body: {resources: [{name: gadgets, shortNames: [gdt], categories: [things]}, {name: gadgets/status}]}}
    ignore: {/body/resources/0/verbs: "definitions list them unsorted, the library as typed servers do"}

- id: schema-names
  rows: [107, 162]
  title: Names are DNS subdomains by default
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: A_b}, spec: {owner: me}}}
    expect: {status: 422, body: {reason: Invalid, details: {causes: [{field: metadata.name, reason: FieldValueInvalid}]}}}
