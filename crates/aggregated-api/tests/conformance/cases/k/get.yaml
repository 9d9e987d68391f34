- id: get-one
  rows: [122, 91]
  title: A GET returns the whole object in the requested version
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: b}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a"}
    expect:
      status: 200
      newline: true
      headers: {content-type: application/json, cache-control: "no-cache, private"}
      body:
        kind: Flunder
        apiVersion: wardle.example.com/v1alpha1
        metadata: {name: a, namespace: "${ns}", labels: {app: x}, uid: {$regex: "^[0-9a-f-]{36}$"}}
        spec: {reference: b, referenceType: Flunder}

- id: get-missing
  rows: [101, 122]
  title: A GET of a missing object gets 404 NotFound with name, group and resource
  steps:
  - request: {path: "${flunders}/nothing"}
    expect:
      status: 404
      body:
        kind: Status
        apiVersion: v1
        metadata: {}
        status: Failure
        message: 'flunders.wardle.example.com "nothing" not found'
        reason: NotFound
        details: {name: nothing, group: wardle.example.com, kind: flunders}
        code: 404

- id: get-by-version
  rows: [122]
  title: A GET accepts a resourceVersion that the store has reached, or 0
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/a", query: {resourceVersion: "${rv}"}}
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}"}}}
  - request: {path: "${flunders}/a", query: {resourceVersion: "0"}}
    expect: {status: 200, body: {metadata: {name: a}}}
    eventually: true

- id: get-future-version
  rows: [112, 120, 122, 127]
  title: A GET at a resourceVersion that is not reached within three seconds gets 504 with Retry-After
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/a", query: {resourceVersion: "${rv+1000000}"}}
    expect:
      status: 504
      headers: {retry-after: "1"}
      body:
        message: {$regex: "^Timeout: Too large resource version: [0-9]+, current: [0-9]+$"}
        reason: Timeout
        details: {retryAfterSeconds: 1, causes: [{reason: ResourceVersionTooLarge, message: Too large resource version}]}
        code: 504

- id: get-bad-version
  rows: [127]
  title: A GET with an invalid resourceVersion gets 400
  oracleDisagrees: k8s.io/apiserver/pkg/storage/errors/storage.go (InterpretGetError lets the invalid version through as 500)
  steps:
  - request: {path: "${flunders}/a", query: {resourceVersion: abc}}
    expect:
      status: 400
      body:
        reason: BadRequest
        message: {$contains: 'resourceVersion: Invalid value: "abc": strconv.ParseUint: parsing "abc": invalid syntax'}

- id: version-grows
  rows: [124]
  title: A resourceVersion is a decimal number that grows with every change, also with deletions
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201, body: {metadata: {resourceVersion: {$regex: "^[1-9][0-9]*$"}}}}
    capture: {first: /body/metadata/resourceVersion}
  - request:
      method: PUT
      path: "${flunders}/a"
      body: {metadata: {name: a, resourceVersion: "${first}"}, spec: {reference: two}}
    expect: {status: 200, body: {metadata: {resourceVersion: {$above: "${first}"}}}}
    capture: {second: /body/metadata/resourceVersion}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200, body: {kind: Status, status: Success}}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: [], metadata: {resourceVersion: {$above: "${second}"}}}}

- id: create-answers-201
  rows: [122]
  title: A create returns the same object as a GET
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201, body: {spec: {reference: one}}}
    capture: {uid: /body/metadata/uid, rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/a"}
    expect: {status: 200, body: {metadata: {uid: "${uid}", resourceVersion: "${rv}"}}}
