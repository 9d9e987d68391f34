- id: update-needs-a-version
  rows: [169, 176]
  title: A PUT without a resourceVersion gets 422
  steps:
  - &create
    request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion, uid: /body/metadata/uid, created: /body/metadata/creationTimestamp}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a}, spec: {reference: two}}}
    expect:
      status: 422
      body: {details: {kind: flunders, causes: [{field: metadata.resourceVersion, message: {$contains: must be specified for an update}}]}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv+1000000}"}}}
    expect: {status: 409, body: {reason: Conflict}}

- id: update-of-another-uid
  rows: [170]
  title: A PUT with another UID gets 409
  steps:
  - *create
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, uid: other, resourceVersion: "${rv}"}}}
    expect:
      status: 409
      body: {reason: Conflict, message: {$contains: "Precondition failed: UID in precondition: other, UID in object meta: ${uid}"}}
    ignore: {/body/message: it has the UID and Go's has the key in etcd}

- id: update-keeps-identity
  rows: [171]
  title: A PUT cannot change the name, the namespace, the UID or the time of creation
  steps:
  - *create
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: b, resourceVersion: "${rv}"}}}
    expect: {status: 400, body: {message: the name of the object (b) does not match the name on the URL (a)}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, namespace: default, resourceVersion: "${rv}"}}}
    expect: {status: 400}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", creationTimestamp: "2001-01-01T00:00:00Z"}}}
    expect: {status: 200, body: {metadata: {uid: "${uid}", creationTimestamp: "${created}"}}}

- id: update-cannot-delete
  rows: [171]
  title: A PUT cannot begin a deletion
  steps:
  - *create
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", deletionTimestamp: "2001-01-01T00:00:00Z"}}}
    expect: {status: 422, body: {details: {causes: [{field: metadata.deletionTimestamp}]}}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", deletionGracePeriodSeconds: 5}}}
    expect: {status: 422, body: {details: {causes: [{field: metadata.deletionGracePeriodSeconds}]}}}

- id: update-without-a-change
  rows: [172]
  title: A PUT or PATCH that changes nothing keeps the resourceVersion, and sends no event
  steps:
  - *create
  - watch: {name: w, path: "${flunders}", query: {watch: "true", resourceVersion: "${rv}"}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", labels: {}}, spec: {reference: one}}}
    expect: &same {status: 200, body: {metadata: {resourceVersion: "${rv}"}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: &merge {content-type: application/merge-patch+json}, body: {spec: {reference: one}}}
    expect: *same
  - request: {method: DELETE, path: "${flunders}/a"}
  - events: {of: w, expect: [{type: DELETED}]}

- id: update-of-a-missing-object
  rows: [173, 176]
  title: A PUT creates nothing
  steps:
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a}}}
    expect: {status: 404, body: {reason: NotFound}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "5"}}}
    expect: {status: 404}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}

- id: update-while-deleting
  rows: [171, 174]
  title: An object that is being deleted stays so, gets no new finalizer, and goes with its last one
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/a, example.com/b]}}}
  - request: {method: DELETE, path: "${flunders}/a"}
    capture: {rv: /body/metadata/resourceVersion, deleted: /body/metadata/deletionTimestamp}
  - watch: {name: w, path: "${flunders}", query: {watch: "true", resourceVersion: "${rv}"}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", finalizers: [example.com/x]}}}
    expect: {status: 422, body: {details: {causes: [{field: metadata.finalizers, reason: FieldValueForbidden}]}}}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", finalizers: [example.com/a]}}}
    expect: {status: 200, body: {metadata: {deletionTimestamp: "${deleted}", deletionGracePeriodSeconds: 0}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", finalizers: []}}}
    expect: {status: 200, body: {kind: Flunder}}
  - events: {of: w, expect: [{type: MODIFIED}, {type: DELETED}]}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}

- id: generation
  rows: [171, 175]
  title: The generation grows with the spec and with a deletion, and clients cannot set it
  routes: [aggregated]
  steps:
  - request:
      method: POST
      path: "${gadgets}"
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, finalizers: [example.com/wait]}, spec: {owner: o}}
    expect: &first {body: {metadata: {generation: 1}}}
  - request: {method: PATCH, path: "${gadgets}/a", headers: *merge, body: {metadata: {generation: 9, labels: {a: b}}}}
    expect: *first
  - request: {method: PATCH, path: "${gadgets}/a/status", headers: *merge, body: {status: {phase: Up}}}
    expect: *first
  - request: {method: PATCH, path: "${gadgets}/a", headers: *merge, body: {spec: {owner: p}}}
    expect: {body: {metadata: {generation: 2}}}
  - request: {method: DELETE, path: "${gadgets}/a"}
    expect: &third {body: {metadata: {generation: 3}}}
  - request: {method: DELETE, path: "${gadgets}/a"}
    expect: *third

- id: status-and-spec
  rows: [176, 177, 230]
  title: A write of the object leaves its status, and a write of the status leaves everything else
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: o}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: &status
      method: PUT
      path: "${gadgets}/a/status"
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, resourceVersion: "${rv}", labels: {a: b}}, spec: {owner: p}, status: {phase: Up}}
    expect: {status: 200, body: {metadata: {labels: {$absent: true}}, spec: {owner: o}, status: {phase: Up}}}
  - request: *status
    expect: {status: 409}
  - request: {method: PATCH, path: "${gadgets}/a", headers: *merge, body: {spec: {owner: q}, status: {phase: Down}}}
    expect: {status: 200, body: {spec: {owner: q}, status: {phase: Up}}}
  - request: {method: PATCH, path: "${gadgets}/a/status", headers: *merge, body: {spec: {owner: r}, status: {phase: Down}}}
    expect: {status: 200, body: {spec: {owner: q}, status: {phase: Down}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request:
      method: PUT
      path: "${gadgets}/a"
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, resourceVersion: "${rv}"}, spec: {owner: s}}
    expect: {status: 200}
  - request: {path: "${gadgets}/a/status"}
    expect: {status: 200, body: {spec: {owner: s}, status: {phase: Down}}}
