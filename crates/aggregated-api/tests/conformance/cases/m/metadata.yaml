- id: metadata-names
  rows: [162]
  title: A name is a path segment, and by default at most 253 characters long
  routes: [aggregated]
  variables: {x: x}
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a/b}}}
    expect: &name {status: 422, body: {details: {causes: [{field: metadata.name}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "."}}}
    expect: *name
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: "${x*254}"}, spec: {owner: o}}}
    expect: *name
    ignore: {/body/message: ours says bytes instead of characters, /body/details/causes/0/message: the same}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: "${x*253}"}, spec: {owner: o}}}
    expect: {status: 201}

- id: metadata-labels
  rows: [162]
  title: Labels and annotations have valid keys, and limited sizes
  variables: {x: x}
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {a: "${x*64}"}}}}
    expect: &labels {status: 422, body: {details: {causes: [{field: metadata.labels}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {a: "b c"}}}}
    expect: *labels
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, annotations: {"a b": c}}}}
    expect: &annotations {status: 422, body: {details: {causes: [{field: metadata.annotations}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, annotations: {a: "${x*262144}"}}}}
    expect: *annotations
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, annotations: {a: "${x*262143}"}}}}
    expect: {status: 201}

- id: metadata-finalizers
  rows: [162]
  title: Finalizers are qualified names, and those of the garbage collector exclude each other
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: ["a b"]}}}
    expect: &finalizers {status: 422, body: {details: {causes: [{field: metadata.finalizers}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [orphan, foregroundDeletion]}}}
    expect: *finalizers

- id: metadata-owners
  rows: [162]
  title: An owner is named in full and is no Event, and only one is the controller
  # Our errors have the index of the owner, and do not repeat all owners.
  compare: expected
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: "", uid: u}]}}}
    expect: &owners {status: 422, body: {details: {causes: [{field: {$regex: "^metadata.ownerReferences"}}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: o}]}}}
    expect: *owners
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, ownerReferences: [{apiVersion: a/b/c, kind: K, name: o, uid: u}]}}}
    expect: *owners
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, ownerReferences: [{apiVersion: apps/, kind: K, name: o, uid: u}]}}}
    expect: *owners
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, ownerReferences: [{apiVersion: v1, kind: Event, name: o, uid: u}]}}}
    expect: *owners
  - request:
      method: POST
      path: "${flunders}"
      body:
        metadata:
          name: a
          ownerReferences:
          - {apiVersion: v1, kind: ConfigMap, name: o, uid: u, controller: true}
          - {apiVersion: v1, kind: ConfigMap, name: p, uid: v, controller: true}
    expect: *owners

- id: metadata-types
  rows: [162]
  title: Metadata of the wrong type is refused, not dropped
  compare: expected
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {a: 1}}}}
    expect: &refused {status: {$anyOf: [400, 422]}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: a}}}
    expect: *refused

- id: duplicate-owners
  rows: [163]
  title: An owner that is repeated is kept once, with a warning
  steps:
  - request:
      method: POST
      path: "${flunders}"
      query: {dryRun: All}
      body: {metadata: {name: a, ownerReferences: [&owner {apiVersion: v1, kind: ConfigMap, name: o, uid: u}, *owner]}}
    expect:
      status: 201
      headers: {warning: {$contains: "duplicate UID(s) observed: u"}}
      body: {metadata: {ownerReferences: {$length: 1}}}
    ignore: {/headers/warning: Go's also tells of old releases}
