- id: apiservice
  rows: [1, 2, 3, 4]
  title: The APIService is available through its Service, with its certificate
  routes: [aggregated]
  steps:
  - request: {path: /apis/apiregistration.k8s.io/v1/apiservices/v1alpha1.wardle.example.com}
    expect:
      status: 200
      body: {status: {conditions: {$contains: {type: Available, status: "True", reason: Passed, message: all checks passed}}}}
    eventually: true
    compare: expected

- id: apiservice-wrong-name
  rows: [1]
  title: An APIService is named by version and group
  routes: [aggregated]
  compare: expected
  steps:
  - request:
      method: POST
      path: /apis/apiregistration.k8s.io/v1/apiservices
      body:
        apiVersion: apiregistration.k8s.io/v1
        kind: APIService
        metadata: {name: "wrong.${ns}.example.com"}
        spec: {group: "${ns}.example.com", version: v1, groupPriorityMinimum: 1000, versionPriority: 15}
    expect: {status: 422}

- id: availability-probe
  rows: [4, 9]
  title: The aggregator's probe, which has no Accept header, gets JSON
  routes: [direct]
  steps:
  - request: {path: "${gv}", headers: {x-remote-user: "system:kube-aggregator"}}
    expect: {status: 200, headers: {content-type: application/json}, body: {kind: APIResourceList}}

- id: proxied-paths
  rows: [5]
  title: Health checks, metrics and version at kube-apiserver are its own
  routes: [aggregated]
  compare: expected
  steps:
  - request: {path: /version}
    expect: {status: 200, body: {gitVersion: {$regex: "^v1\\.3"}}}
  - request: {path: /apis/wardle.example.com}
    expect: {status: 200, body: {kind: APIGroup}}

- id: query-encoding
  rows: [6, 131]
  title: The order and encoding of a query do not matter
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {env: a}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b, labels: {env: c}}}}
    expect: {status: 201}
  - request: {path: "${flunders}", rawQuery: "labelSelector=env+in+(a,b),!gone"}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", rawQuery: "labelSelector=env%20in%20%28a%2Cb%29%2C%21gone"}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", rawQuery: "limit=5&labelSelector=env%3Da&labelSelector=env%3Dc"}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}

- id: impersonated-through-the-aggregator
  rows: [8]
  title: An impersonated user is treated as the caller
  routes: [aggregated]
  steps:
  - request: {path: "${flunders}", headers: {impersonate-user: bob}}
    expect: {status: 403, body: {message: {$contains: 'User "bob" cannot list'}}}
  - request: {path: "${flunders}", headers: {impersonate-user: reader}}
    expect: {status: 200}

- id: many-groups
  rows: [7]
  title: Each group has its own header, and names of extras are encoded
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: bob, headers: {x-remote-extra-authentication.kubernetes.io%2fcredential-id: JTI=abc, x-remote-uid: "5", x-remote-group: "system:masters"}}
    expect: {status: 200}

- id: no-redirects
  rows: [10, 14]
  title: No response is a redirect or HTML
  steps:
  - request: {path: "${gv}"}
    expect: {status: 200, headers: {location: {$absent: true}}}
  - request: {path: "${flunders}/", headers: {accept: "text/html,application/json"}}
    expect: {status: 200, headers: {location: {$absent: true}, content-type: application/json}}

- id: warnings-pass
  rows: [13]
  title: The aggregator forwards warnings
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {nothing: x}}}
    expect: {status: 201, headers: {warning: {$contains: 'unknown field \"spec.nothing\"'}}}
    ignore: {/headers/warning: "the oracle adds that it is deprecated"}

- id: retry-after-passes
  rows: [13, 120]
  title: The aggregator forwards Retry-After
  routes: [aggregated]
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}", query: {resourceVersion: "${rv+1000000}"}}
    expect: {status: 504, headers: {retry-after: "1"}, body: {details: {retryAfterSeconds: 1}}}

- id: unavailable-neighbour
  rows: [11]
  title: A group whose server is down gets 503 from kube-apiserver, and other groups still work
  routes: [aggregated]
  exclusive: true
  compare: expected
  steps:
  - request:
      method: POST
      path: "/api/v1/namespaces/${ns}/services"
      body: {metadata: {name: gone}, spec: {type: ExternalName, externalName: localhost, ports: [{port: 9}]}}
    expect: {status: 201}
  - request:
      method: POST
      path: /apis/apiregistration.k8s.io/v1/apiservices
      body:
        metadata: {name: "v1.${ns}.example.com"}
        spec:
          group: "${ns}.example.com"
          version: v1
          groupPriorityMinimum: 100
          versionPriority: 15
          insecureSkipTLSVerify: true
          service: {namespace: "${ns}", name: gone, port: 9}
    expect: {status: 201}
  - request: {path: "/apis/${ns}.example.com/v1/things"}
    expect: {status: 503, headers: {content-type: {$contains: text/plain}}, body: "service unavailable\n"}
    eventually: true
  - request: {path: "${flunders}"}
    expect: {status: 200}
  - request: {method: DELETE, path: "/apis/apiregistration.k8s.io/v1/apiservices/v1.${ns}.example.com"}
    expect: {status: 200}
