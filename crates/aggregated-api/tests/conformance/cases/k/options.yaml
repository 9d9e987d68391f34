- id: option-limit-negative
  rows: [128]
  title: A negative limit is ignored
  steps:
  - request: {path: "${flunders}", query: {limit: "-1"}}

- id: option-booleans
  rows: [135]
  title: A boolean parameter is false for "false" and "0", and true otherwise
  steps:
  - request: {path: "${flunders}", query: {watch: "0"}}
    expect: {status: 200, body: {kind: FlunderList}}
  - watch: {name: w, path: "${flunders}", query: {watch: "True", timeoutSeconds: "1"}}
    expect: {status: 200}
  - ended: w
  - watch: {name: v, path: "${flunders}", query: {watch: "", timeoutSeconds: "1"}}
    expect: {status: 200}

- id: option-timeout-bad
  rows: [134, 108]
  title: An invalid timeoutSeconds gets 400
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", timeoutSeconds: abc}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: option-watch-limit
  rows: [138]
  title: A watch ignores limit
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", limit: "1", resourceVersion: "${rv}"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED}, {type: ADDED}]}

- id: option-watch-continue
  rows: [138]
  title: A watch with a continue token
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", continue: abc, timeoutSeconds: "1"}}

- id: option-watch-match-unknown
  rows: [145]
  title: An unknown resourceVersionMatch on a watch gets 422
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersionMatch: Foo, timeoutSeconds: "1"}}
    expect: {status: 422}

- id: get-takes-no-match
  rows: [122]
  title: A GET ignores resourceVersionMatch
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", query: {resourceVersionMatch: Exact}}
    expect: {status: 200}

- id: version-with-zeros
  rows: [124, 127]
  title: A resourceVersion may begin with zeros, not with a space
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "01"}}
  - request: {path: "${flunders}", query: {resourceVersion: " 1"}}
    expect: {status: 400}

- id: version-with-sign
  rows: [127]
  title: A resourceVersion with a sign gets 400
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "+1"}}
    expect: {status: 400}

- id: version-too-long
  rows: [127]
  title: A resourceVersion that is too large gets 400, "out of range"
  steps:
  - request: {path: "${flunders}", query: {resourceVersion: "99999999999999999999999"}}
    expect: {status: 400, body: {message: {$contains: value out of range}}}

- id: pages-cluster-scoped
  rows: [128]
  title: Pages of a cluster-scoped kind
  steps:
  - request: {method: POST, path: "${fischers}", body: {metadata: {name: "${ns}-${i}", labels: {case: "${ns}"}}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${fischers}", query: {limit: "2", labelSelector: "case=${ns}"}}
    expect: {status: 200, body: {items: {$length: 2}, metadata: {continue: {$present: true}}}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${fischers}", query: {limit: "2", labelSelector: "case=${ns}", continue: "${token}"}}
    expect: {status: 200, body: {items: {$length: 1}, metadata: {continue: {$absent: true}}}}

- id: pages-across-namespaces
  rows: [128, 133]
  title: Pages across namespaces are ordered by namespace, then by name
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b, labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${gv}/namespaces/default/flunders", body: {metadata: {name: "${ns}", labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - request: {path: "${gv}/flunders", query: {limit: "2", labelSelector: "case=${ns}"}}
    expect: {status: 200, body: {items: {$length: 2}, metadata: {continue: {$present: true}}}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${gv}/flunders", query: {limit: "2", labelSelector: "case=${ns}", continue: "${token}"}}
    expect: {status: 200, body: {items: {$length: 1}}}

- id: pages-token-of-another-list
  rows: [129]
  title: A token of another list is handled as upstream does
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1"}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${gv}/namespaces/elsewhere/flunders", query: {limit: "1", continue: "${token}"}}
    expect: {status: 200, body: {items: []}}

- id: token-versions
  rows: [129]
  title: A token in another format gets 400
  steps:
  - # {"v":"v9","rv":5,"start":"a"}
    request: {path: "${flunders}", query: {continue: eyJ2IjoidjkiLCJydiI6NSwic3RhcnQiOiJhIn0}}
    expect: {status: 400}
  - # {"v":"meta.k8s.io/v1","rv":0,"start":"a"}
    request: {path: "${flunders}", query: {continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MCwic3RhcnQiOiJhIn0}}
    expect: {status: 400}
  - # {"v":"meta.k8s.io/v1","rv":5,"start":""}
    request: {path: "${flunders}", query: {continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6NSwic3RhcnQiOiIifQ}}
    expect: {status: 400}

- id: label-selector-forms
  rows: [131]
  title: Label selectors in every notation
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x, empty: "", "example.com/part": web}}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {labelSelector: "empty="}}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", query: {labelSelector: "empty in ()"}}
  - request: {path: "${flunders}", query: {labelSelector: "example.com/part in (web)"}}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", query: {labelSelector: " app = x , empty "}}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", query: {labelSelector: "app in (x,)"}}
  - request: {path: "${flunders}", query: {labelSelector: "app!=y,app notin (z)"}}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", query: {labelSelector: ",,"}}
  - request: {path: "${flunders}", query: {labelSelector: "=x"}}
    expect: {status: 400}

- id: label-selector-key-bad
  rows: [131]
  title: A label selector with an invalid key gets 400
  steps:
  - request: {path: "${flunders}", query: {labelSelector: "-a=b"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "a>b"}}
    expect: {status: 400}

- id: field-selector-forms
  rows: [132]
  title: Field selectors in every notation
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name="}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=a,metadata.name=b"}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=a,"}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name in (a)"}}
    expect: {status: 400}

- id: field-selector-cluster-scoped
  rows: [132]
  title: A cluster-scoped kind selected by namespace
  steps:
  - request: {path: "${fischers}", query: {fieldSelector: "metadata.namespace=x", limit: "1"}}

- id: deletecollection-selected
  rows: [132, 37, 204]
  title: A deletion of a collection uses selectors
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}", query: {labelSelector: app=x}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: [{metadata: {name: b}}]}}
  - request: {method: DELETE, path: "${flunders}", query: {fieldSelector: spec.foo=1}}
    expect: {status: 400}
