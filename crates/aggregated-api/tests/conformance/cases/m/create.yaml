- id: create-sets-system-fields
  rows: [157]
  title: A create gets 201 and the stored object with a UID, a time, a resourceVersion and generation 1
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect:
      status: 201
      body:
        kind: Flunder
        apiVersion: wardle.example.com/v1alpha1
        metadata:
          uid: {$regex: "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"}
          creationTimestamp: {$regex: '^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$'}
          resourceVersion: {$above: 0}
  - request: {path: "${flunders}/a"}
    expect: {status: 200}
  - request: {method: POST, path: "${gadgets}", body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: o}}}
    expect: {status: 201, body: {metadata: {generation: 1}}}

- id: create-wipes-system-fields
  rows: [158, 176]
  title: A create ignores the UID, the times, the generation and the status of the client
  routes: [aggregated]
  steps:
  - request:
      method: POST
      path: "${flunders}"
      body:
        metadata:
          name: a
          uid: mine
          creationTimestamp: "2001-01-01T00:00:00Z"
          deletionTimestamp: "2001-01-01T00:00:00Z"
          deletionGracePeriodSeconds: 5
          selfLink: /mine
    expect:
      status: 201
      body:
        metadata:
          uid: {$not: mine}
          creationTimestamp: {$not: "2001-01-01T00:00:00Z"}
          deletionTimestamp: {$absent: true}
          deletionGracePeriodSeconds: {$absent: true}
          selfLink: {$absent: true}
  - request:
      method: POST
      path: "${gadgets}"
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, generation: 7}, spec: {owner: o}, status: {phase: Mine}}
    expect: {status: 201, body: {metadata: {generation: 1}, status: {$absent: true}}}

- id: create-kind-and-version
  rows: [159]
  title: Kind and version come from the URL, and another version of the group gets 400
  steps:
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}}}
    expect: {status: 201, body: {kind: Flunder, apiVersion: wardle.example.com/v1beta1}}
  - request: {method: POST, path: "${flunders}", body: {kind: Flunder, apiVersion: wardle.example.com/v1beta1, metadata: {name: b}}}
    expect:
      status: 400
      body: {message: the API version in the data (wardle.example.com/v1beta1) does not match the expected API version (wardle.example.com/v1alpha1)}
  - request: {method: POST, path: "${flunders}", body: {kind: Fischer, apiVersion: wardle.example.com/v1alpha1, metadata: {name: b}}}
    expect: {status: 400, body: {message: {$contains: cannot be handled as a Flunder}}}
    ignore: {/body/message: its end names Go types}
  - request: {method: POST, path: "${flunders}", body: {kind: 5, metadata: {name: b}}}
    expect: {status: 400}
    ignore: &go-types {/body/message: it names Go types}
  - request: {method: POST, path: "${flunders}", body: {apiVersion: 5, metadata: {name: b}}}
    expect: {status: 400}
    ignore: *go-types
  - request: {method: POST, path: "${flunders}", body: {metadata: 1}}
    expect: {status: 400}
    ignore: *go-types
  - request: {method: POST, path: "${flunders}", body: {kind: null, apiVersion: null, metadata: {name: b}}}
    expect: {status: 201, body: {kind: Flunder}}
  - request: {method: PUT, path: "${flunders}/b", body: {kind: 5, metadata: {name: b}}}
    expect: {status: 400}
    ignore: *go-types

- id: create-namespace
  rows: [160]
  title: The namespace comes from the URL; another one gets 400, and a cluster-scoped kind drops it
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, namespace: ""}}}
    expect: {status: 201, body: {metadata: {namespace: "${ns}"}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b, namespace: default}}}
    expect: {status: 400, body: {message: the namespace of the provided object does not match the namespace sent on the request}}
  - request: {method: POST, path: "${fischers}", query: {dryRun: All}, body: {metadata: {name: "${ns}", namespace: default}}}
    expect: {status: 201, body: {metadata: {namespace: {$absent: true}}}}

- id: generate-name
  rows: [161, 176]
  title: A generated name is at most 58 characters of the prefix and five random ones
  variables: {x: x}
  steps:
  - request: &generated {method: POST, path: "${flunders}", body: {metadata: {generateName: base-}}}
    expect: {status: 201, body: {metadata: {generateName: base-, name: {$regex: "^base-[bcdfghjklmnpqrstvwxz2456789]{5}$"}}}}
    capture: {first: /body/metadata/name}
    ignore: &random {/body/metadata/name: random}
  - request: *generated
    expect: {status: 201, body: {metadata: {name: {$not: "${first}"}}}}
    ignore: *random
  - request: {method: POST, path: "${flunders}", body: {metadata: {generateName: "${x*70}"}}}
    expect: {status: 201, body: {metadata: {generateName: "${x*70}", name: {$regex: "^x{58}.{5}$"}}}}
    ignore: *random
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: mine, generateName: base-}}}
    expect: {status: 201, body: {metadata: {name: mine}}}

- id: create-dry-run
  rows: [164]
  title: A dry run sets defaults, generates names and finds errors, but stores nothing
  steps:
  - request: {method: POST, path: "${flunders}", query: &dry {dryRun: All}, body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201, body: {metadata: {uid: {$present: true}, resourceVersion: {$absent: true}}, spec: {referenceType: Flunder}}}
  - request: {method: POST, path: "${flunders}", query: *dry, body: {metadata: {generateName: a-}}}
    expect: {status: 201, body: {metadata: {name: {$regex: "^a-.{5}$"}}}}
    ignore: *random
  - request: {method: POST, path: "${flunders}", query: *dry, body: {metadata: {name: a}, spec: {referenceType: Flunder}}}
    expect: {status: 422}
  - request: {path: "${flunders}"}
    expect: {body: {items: []}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", query: *dry, body: {metadata: {name: a}}}
    expect: {status: 409, body: {reason: AlreadyExists}}
  - request: {method: POST, path: "${flunders}", query: {dryRun: x}, body: {metadata: {name: b}}}
    expect: {status: 422, body: {details: {group: meta.k8s.io, kind: CreateOptions, causes: [{field: dryRun}]}}}

- id: options-before-the-body
  rows: [165]
  title: Invalid options get 422 before the body is decoded
  variables: {x: x}
  steps:
  - request: {method: POST, path: "${flunders}", query: {fieldManager: "${x*129}"}, body: "{"}
    expect: {status: 422, body: {details: {kind: CreateOptions, causes: [{field: fieldManager, reason: FieldValueTooLong}]}}}
  - request: {method: PUT, path: "${flunders}/a", query: {fieldValidation: x}, body: "{"}
    expect: {status: 422, body: {details: {kind: UpdateOptions, causes: [{field: fieldValidation, reason: FieldValueNotSupported}]}}}
  - request: {method: POST, path: "${flunders}", query: {fieldManager: "${x*128}"}, body: {metadata: {name: a}}}
    expect: {status: 201}
