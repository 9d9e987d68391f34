- id: trust-follows-the-config-map
  rows: [62, 64, 65]
  title: A CA and a name that are added to the cluster's ConfigMap are trusted without a restart
  routes: [direct]
  variables: {configMap: /api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication}
  steps:
  - request: &next {path: "${flunders}", as: nextProxy, headers: {x-remote-user: bob}}
    expect: {status: 401}
  - request: {path: "${configMap}", via: aggregated}
    capture: {ca: /body/data/requestheader-client-ca-file}
    compare: expected
  - request:
      method: PATCH
      path: "${configMap}"
      via: aggregated
      headers: {content-type: application/merge-patch+json}
      body: {data: {requestheader-client-ca-file: "${ca}${nextCa}", requestheader-allowed-names: '["front-proxy-client","next-proxy"]'}}
    expect: {status: 200}
    compare: expected
  - request: *next
    expect: {status: 403, body: {message: {$contains: 'User "bob" cannot list'}}}
    eventually: true
  - request: {path: "${flunders}"}
    expect: {status: 200}

- id: headers-of-a-user
  rows: [65, 68]
  title: A user's certificate names the user, whatever the identity headers say
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: bobsCertificate, headers: &master {x-remote-user: admin, x-remote-group: "system:masters"}}
    expect: {status: 403, body: {message: {$contains: 'User "bob" cannot list'}}}
  - request: {path: "${flunders}", as: userNamedLikeTheProxy, headers: *master}
    expect: {status: 403, body: {message: {$contains: 'User "front-proxy-client" cannot list'}}}

- id: headers-of-another-proxy
  rows: [65, 17]
  title: A proxy with a name that is not allowed, or of an unknown CA, gets 401
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: proxyOfAnotherName, headers: *master}
    expect: {status: 401, body: {reason: Unauthorized}}
  - request: {path: "${flunders}", as: proxyOfAnUnknownCa, headers: *master}
    expect: {status: 401, body: {reason: Unauthorized}}

- id: identity-headers
  rows: [66]
  title: Every group header counts, a comma separates nothing, and the headers win over a token
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: frontProxy, headers: {X-REMOTE-USER: carol}}
    expect: {status: 403, body: {message: {$contains: 'User "carol" cannot list'}}}
  - request: {path: "${flunders}", as: bob, headers: {x-remote-group: "system:masters"}}
    expect: {status: 200}
  - request: {path: "${flunders}", as: bob, headers: {x-remote-group: "team,system:masters"}}
    expect: {status: 403}
  - request: {path: "${flunders}", as: reader, headers: {authorization: Bearer bad}}
    expect: {status: 200}

- id: identity-without-a-user
  rows: [66]
  title: Groups without a user name authenticate nobody
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: frontProxy, headers: {x-remote-group: "system:masters"}}
    expect: {status: 401}
  - request: {path: "${flunders}", as: frontProxy, headers: {x-remote-user: "", x-remote-group: "system:masters"}}
    expect: {status: 401}

- id: authenticated-group
  rows: [67, 70]
  title: Users are in system:authenticated, which may read discovery, unless they are anonymous or unauthenticated
  routes: [direct]
  steps:
  - request: {path: "${gv}", as: noGroups}
    expect: {status: 200}
    compare: expected
  - request: {path: "${gv}", as: bobsCertificate}
    expect: {status: 200}
    compare: expected
  - request: {path: "${gv}", as: anonymous}
    expect: {status: 403, body: {message: {$contains: 'User "system:anonymous" cannot get path'}}}
  - request: {path: "${gv}", as: frontProxy, headers: {x-remote-user: "system:anonymous"}}
    expect: {status: 403}
  - request: {path: "${gv}", as: bob, headers: {x-remote-group: "system:unauthenticated"}}
    expect: {status: 403}

- id: groups-of-a-certificate
  rows: [68]
  title: Each organisation of a client certificate is a group
  routes: [direct]
  steps:
  - request:
      method: POST
      path: "/apis/rbac.authorization.k8s.io/v1/namespaces/${ns}/rolebindings"
      via: aggregated
      body: {metadata: {name: team}, subjects: [{kind: Group, name: team}], roleRef: {kind: ClusterRole, name: reader}}
    expect: {status: 201}
    compare: expected
  - request: {path: "${flunders}", as: bobsCertificate}
    expect: {status: 200}
    eventually: true
  - request: {path: "${flunders}", as: bob}
    expect: {status: 403}

- id: bearer-token
  rows: [69]
  title: A token of a ServiceAccount names it, unless it is for another audience
  routes: [direct]
  steps:
  - request: {method: POST, path: "/api/v1/namespaces/${ns}/serviceaccounts", via: aggregated, body: {metadata: {name: robot}}}
    expect: {status: 201}
    compare: expected
  - request: {method: POST, path: &tokens "/api/v1/namespaces/${ns}/serviceaccounts/robot/token", via: aggregated, body: {spec: {}}}
    capture: {token: /body/status/token}
    compare: expected
  - request: {method: POST, path: *tokens, via: aggregated, body: {spec: {audiences: [somebody-else]}}}
    capture: {foreign: /body/status/token}
    compare: expected
  - request: {path: "${flunders}", as: anonymous, headers: {authorization: "Bearer ${token}"}}
    expect: {status: 403, body: {message: {$contains: 'User "system:serviceaccount:${ns}:robot" cannot list'}}}
    eventually: true
  - request: {path: "${flunders}", as: anonymous, headers: {authorization: "Bearer ${foreign}"}}
    expect: {status: 401}

- id: unauthorized-forms
  rows: [70, 71]
  title: A bad token gets 401 in the requested form, also where anonymous callers are served
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: badToken, headers: {accept: application/yaml}}
    expect:
      status: 401
      headers: {content-type: application/yaml}
      body: {kind: Status, apiVersion: v1, metadata: {}, status: Failure, message: Unauthorized, reason: Unauthorized, code: 401}
  - request: {path: /healthz, as: badToken}
    expect: {status: 401}
  - request: {path: /healthz, as: anonymous}
    expect: {status: 200}
