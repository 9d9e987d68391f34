- id: path-forms
  rows: [32, 33]
  title: Paths are parsed as kube-apiserver parses them
  routes: [direct]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a.b}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a%2Eb"}
    expect: {status: 200}
  - request: {path: "${flunders}/a.b/"}
  - request: {path: "${flunders}//a.b"}

- id: path-encoded-slash
  rows: [32, 33]
  title: A name with an encoded slash is refused
  routes: [direct]
  steps:
  - request: {path: "${flunders}/x%2Fy"}
    expect: {status: 404}

- id: path-options
  rows: [29, 33]
  title: OPTIONS is not served
  routes: [direct]
  steps:
  - request: {method: OPTIONS, path: "${flunders}"}
    expect: {status: 405}

- id: path-root
  rows: [33, 245]
  title: The root path lists all paths
  routes: [direct]
  steps:
  - request: {path: /}
    expect: {status: 200, body: {paths: {$contains: /apis}}}
    ignore: {/body/paths: they are those of the server}

- id: path-health
  rows: [17, 33, 242]
  title: Each health check has its own path
  routes: [direct]
  steps:
  - request: {path: /livez, as: anonymous}
    expect: {status: 200, body: ok}
  - request: {path: /readyz, as: anonymous}
    expect: {status: 200, body: ok}
  - request: {path: /livez, query: {verbose: ""}, as: anonymous}
    expect: {status: 200, body: {$regex: "^\\[\\+\\]ping ok\n(.*\n)*livez check passed\n$"}}
    compare: expected
  - request: {path: /readyz, query: {exclude: nothing, verbose: ""}, as: anonymous}
    expect: {status: 200, body: {$contains: "warn: some health checks cannot be excluded: no matches for \"nothing\"\nreadyz check passed\n"}}
    compare: expected
  - request: {path: /readyz/ping}
    expect: {status: 200, body: ok}
    ignore: {/headers/x-content-type-options: "a single check of Go sets none, which says less"}
  - request: {path: /version}
    expect: {status: 200, body: {major: {$present: true}, minor: {$present: true}, gitVersion: {$present: true}}}
    ignore: {/body: each server has its own}

- id: path-metrics
  rows: [33, 246]
  title: Metrics and the version are served to users with permission
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /metrics}
    expect: {status: 200}
  - request: {path: /version}
    expect: {status: 200, body: {platform: {$present: true}, goVersion: {$present: true}}}

- id: discovery-methods
  rows: [33, 36]
  title: Discovery is read-only
  routes: [direct]
  steps:
  - request: {method: POST, path: "${gv}"}
    expect: {status: 405}
  - request: {method: DELETE, path: /apis}
    expect: {status: 405}

- id: unknown-namespace
  rows: [123]
  title: A list in a namespace that does not exist is empty
  steps:
  - request: {path: "${gv}/namespaces/not-there/flunders"}
    expect: {status: 200, body: {items: []}}

- id: impersonation-directly
  rows: [8]
  title: Impersonation headers of a direct caller
  routes: [direct]
  steps:
  - request: {path: "${flunders}", headers: {impersonate-user: reader}}
    expect: {status: {$anyOf: [200, 400, 403]}}
    compare: expected

- id: forbidden-texts
  rows: [110, 77]
  title: 403 has the same message for names, subresources and watches as upstream
  routes: [direct]
  steps:
  - request: {path: "${flunders}/x/status", as: bob}
    expect: {status: 403}
  - request: {method: PATCH, path: "${flunders}/x", as: bob, headers: {content-type: application/merge-patch+json}, body: {}}
    expect: {status: 403}
  - request: {method: POST, path: "${flunders}", as: bob, body: {}}
    expect: {status: 403}
  - request: {method: DELETE, path: "${flunders}/x", as: bob}
    expect: {status: 403}
  - request: {path: "${flunders}", as: bob, query: {fieldSelector: metadata.name=x}}
    expect: {status: 403}
