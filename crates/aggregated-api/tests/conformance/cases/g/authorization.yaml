- id: authorized-on-both-ways
  rows: [73]
  title: A user without permission is refused by kube-apiserver, and by the server itself
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: bob, via: aggregated}
    expect: &refused {status: 403, body: {message: {$contains: 'User "bob" cannot list'}}}
  - request: {path: "${flunders}", as: bob}
    expect: *refused
  - request: {path: "${flunders}", as: bobsCertificate}
    expect: *refused

- id: review-attributes
  rows: [74]
  title: A role for one verb, group, resource, subresource, namespace and name allows just that
  routes: [direct]
  steps:
  - request:
      method: POST
      path: &roles "/apis/rbac.authorization.k8s.io/v1/namespaces/${ns}/roles"
      via: aggregated
      body:
        metadata: {name: r}
        rules:
        - {apiGroups: [wardle.example.com], resources: [flunders], verbs: [get], resourceNames: [a]}
        - {apiGroups: [wardle.example.com], resources: [flunders/status], verbs: [get], resourceNames: [b]}
        - {apiGroups: [other.example.com], resources: [flunders], verbs: ["*"]}
        - {apiGroups: [wardle.example.com], resources: [fischers], verbs: ["*"]}
    expect: {status: 201}
    compare: expected
  - &bind
    request:
      method: POST
      path: "/apis/rbac.authorization.k8s.io/v1/namespaces/${ns}/rolebindings"
      via: aggregated
      body: {metadata: {name: r}, subjects: [{kind: Group, name: people}], roleRef: {kind: Role, name: r}}
    expect: {status: 201}
    compare: expected
  # At kube-apiserver first, so that the server does not cache a refusal.
  - request: {path: "${flunders}/a", as: bob, via: aggregated}
    expect: {status: 404}
    eventually: true
  - request: {path: "${flunders}/a", as: bob}
    expect: {status: 404}
  - request: {path: "${flunders}/b/status", as: bob}
    expect: {status: 404}
  - request: {path: "${flunders}/b", as: bob}
    expect: {status: 403}
  - request: {path: "${flunders}/a/status", as: bob}
    expect: {status: 403}
  - request: {method: DELETE, path: "${flunders}/a", as: bob}
    expect: {status: 403}
  - request: {path: "${gv}/namespaces/default/flunders/a", as: bob}
    expect: {status: 403}
  - request: {path: "${flunders}/a", as: frontProxy, headers: {x-remote-user: bob}}
    expect: {status: 403}

- id: always-allowed
  rows: [76]
  title: Only the three health checks and system:masters need no permission
  routes: [direct]
  compare: expected
  steps:
  - {request: {path: /healthz, as: anonymous}, expect: {status: 200}}
  - {request: {path: /livez, as: anonymous}, expect: {status: 200}}
  - {request: {path: /readyz, as: anonymous}, expect: {status: 200}}
  - {request: {path: /readyz/ping, as: anonymous}, expect: {status: 403}}
  - {request: {path: /metrics, as: anonymous}, expect: {status: 403}}
  - {request: {path: /openapi/v3, as: anonymous}, expect: {status: 403}}
  - {request: {path: /apis, as: anonymous}, expect: {status: 403}}
  - {request: {path: /metrics}, expect: {status: 200}}

- id: forbidden-with-a-reason
  rows: [77]
  title: A 403 ends with the reason of the authorizer
  routes: [direct]
  steps:
  - *bind
  - request: {path: "${flunders}", as: bob, via: aggregated}
    expect: &reason {status: 403, body: {message: {$contains: '"${ns}": RBAC: role.rbac.authorization.k8s.io "r" not found'}}}
    eventually: true
  - request: {path: "${flunders}", as: bob}
    expect: *reason

- id: forbidden-escapes
  rows: [77]
  title: A 403 escapes HTML in the name of the user
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: frontProxy, headers: {x-remote-user: "<b>&"}}
    expect: {status: 403, body: {message: {$contains: 'User "&lt;b&gt;&amp;" cannot list'}}}
  - request: {path: /a%3Cb%3E, as: bob}
    expect: {status: 403, body: {message: {$contains: 'cannot get path "/a&lt;b&gt;"'}}}

- id: apply-needs-create
  rows: [78, 185]
  title: An apply that creates needs the verb create, and one that changes does not
  steps:
  - request:
      method: POST
      path: *roles
      via: aggregated
      body: {metadata: {name: r}, rules: [{apiGroups: [wardle.example.com], resources: [flunders], verbs: [get, patch, update]}]}
    expect: {status: 201}
    compare: expected
  - *bind
  - request: {path: "${flunders}/a", as: bob, via: aggregated}
    expect: {status: 404}
    eventually: true
  - request: &apply
      method: PATCH
      path: "${flunders}/a"
      as: bob
      query: {fieldManager: m}
      headers: {content-type: application/apply-patch+yaml}
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, labels: {a: b}}}
    expect: {status: 403, body: {reason: Forbidden, details: {name: a, group: wardle.example.com, kind: flunders}}}
    ignore:
      /body/message: Go's says only that it is forbidden, ours names the verb
      /headers/x-content-type-options: every 403 of ours has it
  - request: {method: PUT, path: "${flunders}/a", as: bob, body: {metadata: {name: a}}}
    expect: {status: 404}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: *apply
    expect: {status: 200, body: {metadata: {labels: {a: b}}}}
    ignore: {/body/metadata/managedFields: row 188}

- id: impersonation-is-refused
  rows: [79]
  title: A direct request with impersonation headers gets 400
  routes: [direct]
  deviation: impersonation is refused with 400, never ignored; it works through kube-apiserver, which resolves it
  steps:
  - request: {path: "${flunders}", headers: {impersonate-user: reader}}
    expect: {status: 400}
  - request: {path: "${flunders}", headers: {impersonate-group: readers}}
    expect: {status: 400}

- id: kubectl-can-i
  rows: [82]
  title: kubectl auth can-i finds the resource, and prints no warning
  routes: [aggregated]
  steps:
  - kubectl: {args: [auth, can-i, list, flunders, -n, "${ns}", --as, reader]}
    expect: {exit: 0, stdout: "yes\n", stderr: ""}
  - kubectl: {args: [auth, can-i, create, flunders, -n, "${ns}", --as, reader]}
    expect: {exit: 1, stdout: "no\n", stderr: ""}
