- id: patch-types
  rows: [178, 183]
  title: A content type of a patch may have parameters, and an unknown one is refused before anything else
  steps:
  - &create
    request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: "application/merge-patch+json; charset=utf-8"}, body: {spec: {reference: two}}}
    expect: {status: 200, body: {spec: {reference: two}}}
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: "application/json-patch+json; charset=utf-8"}
      body: [{op: replace, path: /spec/reference, value: three}]
    expect: {status: 200, body: {spec: {reference: three}}}
  - request: {method: PATCH, path: "${flunders}/missing", query: {dryRun: x}, headers: {content-type: application/json}, body: "{"}
    expect: {status: 415}
    compare: expected

- id: strategic-merge-patch
  rows: [178, 179]
  title: A strategic merge patch gets the 415 of a CustomResourceDefinition, after which the garbage collector tries another
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: o}}}
  - request:
      method: PATCH
      path: "${gadgets}/a"
      headers: {content-type: application/strategic-merge-patch+json}
      body: {metadata: {ownerReferences: [{$patch: delete, uid: u}]}}
    expect: {status: 415, body: {reason: UnsupportedMediaType, message: {$contains: application/apply-patch+yaml}}}

- id: json-patch-errors
  rows: [31, 180]
  title: A JSON patch gets 400 if it is none, 422 if an operation fails, and 413 above 10,000 operations
  variables: {test: '{"op":"test","path":"/kind","value":"Flunder"}', next: ',{"op":"test","path":"/kind","value":"Flunder"}'}
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", headers: &json {content-type: application/json-patch+json}, body: "["}
    expect: {status: 400}
    ignore: &decoder {/body/message: each decoder has its own words}
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: {op: add}}
    expect: {status: 400}
    ignore: *decoder
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: [{op: test, path: /spec/reference, value: two}]}
    expect: &failed {status: 422, body: {reason: Invalid, message: {$contains: the server rejected our request due to an error in our request}}}
    ignore: &operation {/body/message: ours adds which operation failed}
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: [{op: remove, path: /spec/nothing}]}
    expect: *failed
    ignore: *operation
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: "[${test}${next*10000}]"}
    expect: {status: 413}

- id: patch-preconditions
  rows: [181, 201]
  title: A resourceVersion in a patch is a precondition, and a missing object gets 404
  steps:
  - *create
  - request: &conditional
      method: PATCH
      path: "${flunders}/a"
      headers: &merge {content-type: application/merge-patch+json}
      body: {metadata: {resourceVersion: "${rv}", finalizers: [example.com/wait]}}
    expect: {status: 200}
  - request: *conditional
    expect: {status: 409, body: {reason: Conflict}}
  - request: {method: PATCH, path: "${flunders}/a", headers: *json, body: [{op: replace, path: /metadata/resourceVersion, value: "${rv}"}]}
    expect: {status: 409}
  - request: {method: PATCH, path: "${flunders}/missing", headers: *merge, body: {}}
    expect: {status: 404}

- id: patch-of-another-uid
  rows: [181]
  title: A patch with another UID gets 409
  oracleDisagrees: k8s.io/apiserver/pkg/endpoints/handlers/patch.go (a patch has no UID as precondition, so validation refuses it with 422)
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {metadata: {uid: other, labels: {a: b}}}}
    expect: {status: 409, body: {reason: Conflict}}

- id: patch-result
  rows: [182]
  title: A patch cannot change the name or the kind, and its result must be an object of the kind
  steps:
  - *create
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {metadata: {name: b}}}
    expect: {status: 400, body: {message: the name of the object (b) does not match the name on the URL (a)}}
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {kind: Fischer}}
    expect: &refused {status: {$anyOf: [400, 422]}}
    compare: expected
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {spec: []}}
    expect: *refused
    compare: expected
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: []}
    expect: *refused
    compare: expected
  - request: {path: "${flunders}/a"}
    expect: {body: {metadata: {resourceVersion: "${rv}"}}}
