- id: list-empty
  rows: [98, 123]
  title: An empty list has items, and a resourceVersion from which a watch can start
  steps:
  - request: {path: "${flunders}"}
    expect:
      status: 200
      newline: true
      body:
        kind: FlunderList
        apiVersion: wardle.example.com/v1alpha1
        metadata: {resourceVersion: {$regex: "^[1-9][0-9]*$"}, continue: {$absent: true}}
        items: []

- id: list-envelope
  rows: [123, 98]
  title: A list is ordered by name, and its resourceVersion is not older than its items
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}"}
    expect:
      status: 200
      body:
        kind: FlunderList
        apiVersion: wardle.example.com/v1alpha1
        metadata: {resourceVersion: {$atLeast: "${rv}"}}
        items: [{metadata: {name: a}}, {metadata: {name: b}}]

- id: list-matrix
  rows: [125]
  title: The resourceVersion of a list means latest, any, or not older than
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {first: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
    capture: {second: /body/metadata/resourceVersion}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", query: {resourceVersion: ""}}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", query: {resourceVersion: "0"}}
    expect: {status: 200, body: {items: {$length: 2}}}
    eventually: true
  - request: {path: "${flunders}", query: {resourceVersion: "${first}"}}
    expect: {status: 200, body: {metadata: {resourceVersion: {$atLeast: "${second}"}}, items: {$length: 2}}}
  - request: {path: "${flunders}", query: {resourceVersion: "${second}", resourceVersionMatch: NotOlderThan}}
    expect: {status: 200, body: {metadata: {resourceVersion: {$atLeast: "${second}"}}, items: {$length: 2}}}

- id: list-exact
  rows: [125]
  title: A list at an exact resourceVersion shows the state of that version, and has it
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: old}}}
    expect: {status: 201}
    capture: {first: /body/metadata/resourceVersion}
  - request:
      method: PUT
      path: "${flunders}/a"
      body: {metadata: {name: a, resourceVersion: "${first}"}, spec: {reference: new}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {resourceVersion: "${first}", resourceVersionMatch: Exact}}
    expect:
      status: 200
      body:
        metadata: {resourceVersion: "${first}"}
        items: [{metadata: {name: a, resourceVersion: "${first}"}, spec: {reference: old}}]
  - request: {path: "${flunders}", query: {resourceVersion: "${first}", limit: "5"}}
    expect: {status: 200, body: {metadata: {resourceVersion: "${first}"}, items: {$length: 1}}}

- id: list-match-without-version
  rows: [126]
  title: resourceVersionMatch without a resourceVersion gets 422
  steps:
  - request: {path: "${flunders}", query: {resourceVersionMatch: Exact}}
    expect:
      status: 422
      body:
        reason: Invalid
        message: {$contains: "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided"}
        details: {group: meta.k8s.io, kind: ListOptions, causes: [{reason: FieldValueForbidden, field: resourceVersionMatch}]}

- id: list-match-unknown
  rows: [126]
  title: An unknown resourceVersionMatch gets 422
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "1", resourceVersionMatch: Foo}}
    expect:
      status: 422
      body:
        reason: Invalid
        details: {group: meta.k8s.io, kind: ListOptions, causes: [{reason: FieldValueNotSupported, field: resourceVersionMatch}]}

- id: list-exact-zero
  rows: [126]
  title: An exact match of resourceVersion 0 gets 422
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "0", resourceVersionMatch: Exact}}
    expect:
      status: 422
      body: {reason: Invalid, details: {kind: ListOptions, causes: [{reason: FieldValueForbidden}]}}

- id: list-match-with-continue
  rows: [126]
  title: resourceVersionMatch with a continue token gets 422
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "1", resourceVersionMatch: NotOlderThan, continue: abc}}
    expect:
      status: 422
      body: {reason: Invalid, message: {$contains: forbidden when continue is provided}, details: {kind: ListOptions}}

- id: list-initial-events
  rows: [126]
  title: sendInitialEvents on a list gets 422
  steps:
  - request: {path: "${flunders}", query: {sendInitialEvents: "true"}}
    expect:
      status: 422
      body: {reason: Invalid, message: {$contains: sendInitialEvents is forbidden for list}, details: {kind: ListOptions}}

- id: list-bad-version
  rows: [127]
  title: A list with an invalid resourceVersion gets 400
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: abc}}
    expect:
      status: 400
      body:
        reason: BadRequest
        message: {$contains: 'resourceVersion: Invalid value: "abc": strconv.ParseUint: parsing "abc": invalid syntax'}

- id: list-negative-version
  rows: [127]
  title: A list with a negative resourceVersion gets 400
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "-5"}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: list-future-version
  rows: [112, 120, 127]
  title: A list at a resourceVersion that is not reached within three seconds gets 504 with Retry-After
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}", query: {resourceVersion: "${rv+1000000}", resourceVersionMatch: NotOlderThan}}
    expect:
      status: 504
      headers: {retry-after: "1"}
      body: {reason: Timeout, details: {retryAfterSeconds: 1, causes: [{reason: ResourceVersionTooLarge}]}}

- id: list-all-namespaces
  rows: [133]
  title: A list across namespaces can select one namespace, and the path accepts no POST
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - request: {path: "${gv}/flunders", query: {labelSelector: "case=${ns}"}}
    expect: {status: 200, body: {kind: FlunderList, items: [{metadata: {name: a, namespace: "${ns}"}}]}}
  - request: {path: "${gv}/flunders", query: {fieldSelector: "metadata.namespace=${ns}"}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {method: POST, path: "${gv}/flunders", body: {metadata: {name: b}}}
    expect: {status: 405, body: {reason: MethodNotAllowed}}
  - request: {method: DELETE, path: "${gv}/flunders"}
    expect: {status: 405, body: {reason: MethodNotAllowed}}

- id: list-cluster-scoped
  rows: [123]
  title: A cluster-scoped kind is listed without a namespace
  steps:
  - request: {method: POST, path: "${fischers}", body: {metadata: {name: "${ns}", labels: {case: "${ns}"}}, disallowedFlunders: [never]}}
    expect: {status: 201, body: {metadata: {namespace: {$absent: true}}}}
  - request: {path: "${fischers}", query: {labelSelector: "case=${ns}"}}
    expect: {status: 200, body: {kind: FischerList, items: [{metadata: {name: "${ns}"}, disallowedFlunders: [never]}]}}

- id: list-timeout-seconds
  rows: [134, 135]
  title: A list accepts timeoutSeconds, watch=false and unknown parameters
  steps:
  - request: {path: "${flunders}", query: {timeoutSeconds: "5", watch: "false", foo: bar, shardSelector: all}}
    expect: {status: 200, body: {kind: FlunderList}}

- id: list-bad-limit
  rows: [108, 128]
  title: An invalid limit gets 400
  steps:
  - request: {path: "${flunders}", query: {limit: many}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: reads-after-writes
  rows: [136]
  title: A list includes every write that was answered before the request
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 5
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {metadata: {resourceVersion: {$atLeast: "${rv}"}}, items: {$length: 5}}}
