- id: page-of-one-name
  rows: [128, 132]
  title: A page that selects one name is complete and has no token
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1", fieldSelector: metadata.name=a001}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: [{metadata: {name: a001}}]}}
  - request: {path: "${flunders}", query: {limit: "1", fieldSelector: metadata.name=none}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: []}}
  - request: {path: "${gv}/flunders", query: {limit: "1", fieldSelector: "metadata.namespace=${ns},metadata.name=a001"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: [{metadata: {name: a001}}]}}

- id: page-of-all-but-one-name
  rows: [128, 132]
  title: Pages that exclude one name continue, and have no remaining count
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1", fieldSelector: "metadata.name!=a001"}}
    expect: {status: 200, body: {metadata: {continue: {$present: true}, remainingItemCount: {$absent: true}}, items: [{metadata: {name: a002}}]}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "1", fieldSelector: "metadata.name!=a001", continue: "${token}"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: [{metadata: {name: a003}}]}}

- # Upstream begins anew with the token (k8s.io/apiserver/pkg/registry/generic/registry/store.go narrows the
  # key, and the token does not fit what it then reads), so a client would never end.
  id: page-of-one-namespace
  rows: [128, 132]
  title: Pages across namespaces that select one namespace continue to the end
  compare: ours
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${gv}/flunders", query: {limit: "2", fieldSelector: "metadata.namespace=${ns}"}}
    expect: {status: 200, body: {metadata: {continue: {$present: true}}, items: {$length: 2}}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${gv}/flunders", query: {limit: "2", fieldSelector: "metadata.namespace=${ns}", continue: "${token}"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: [{metadata: {name: a003}}]}}

- id: page-with-another-selector
  rows: [128, 129]
  title: A token has the position only; the selector is that of the request
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}", labels: {app: x}}}}
    repeat: 4
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "2", labelSelector: app=x}}
    expect: {status: 200}
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "2", labelSelector: app=y, continue: "${token}"}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {limit: "0", continue: "${token}"}}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", query: {limit: "-1", continue: "${token}"}}
    expect: {status: 200, body: {items: {$length: 2}}}

- id: page-of-the-other-version
  rows: [128]
  title: A token can be used with another version of the kind
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}, spec: {reference: r}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "2"}}
    expect: {status: 200}
    capture: {token: /body/metadata/continue}
  - request: {path: "${v1beta1Flunders}", query: {limit: "2", continue: "${token}"}}
    expect:
      status: 200
      body:
        apiVersion: wardle.example.com/v1beta1
        items: [{metadata: {name: a003}, spec: {flunderReference: r, referenceType: Flunder}}]

- id: page-at-a-version
  rows: [128, 125]
  title: Pages at an exact resourceVersion show the state of that version
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a0015}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1", resourceVersion: "${rv}", resourceVersionMatch: Exact}}
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}", remainingItemCount: 2}, items: [{metadata: {name: a001}}]}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {continue: "${token}"}}
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}"}, items: [{metadata: {name: a002}}, {metadata: {name: a003}}]}}

- id: tokens-with-paths
  rows: [129]
  title: A token gives no access to other lists
  steps:
  - # {"v":"meta.k8s.io/v1","rv":-1,"start":"/../../x"}
    request: {path: "${flunders}", query: {continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6LTEsInN0YXJ0IjoiLy4uLy4uL3gifQ}}
    expect: {status: 400}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}
  - # {"v":"meta.k8s.io/v1","rv":-1,"start":"b/../a"}
    request: {path: "${flunders}", query: {continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6LTEsInN0YXJ0IjoiYi8uLi9hIn0}}
    expect: {status: 400}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}
  - # {}
    request: {path: "${flunders}", query: {continue: e30}}
    expect: {status: 400}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}
  - # {"v":"meta.k8s.io/v1","rv":99999999,"start":"a\u0000"}
    request: {path: "${flunders}", query: {continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6OTk5OTk5OTksInN0YXJ0IjoiYVx1MDAwMCJ9}}
    expect: {status: 504}

- id: label-selectors-malformed
  rows: [131]
  title: Almost valid label selectors are parsed or refused as upstream does
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x, size: "5", in: "1", notin: "2"}}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {labelSelector: "app in (x"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "app in x)"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "app in (x) size"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "app=x=y"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "app!x"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "!app=x"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "size>4.5"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "size>"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {labelSelector: "in in (1), notin notin (1)"}}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", query: {labelSelector: "app=x,"}}
    expect: {status: 400}

- id: field-selectors-escaped
  rows: [132]
  title: Values of field selectors can have escapes
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {fieldSelector: 'metadata.name=a\,b'}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {fieldSelector: 'metadata.name=a\x'}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=a=b"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=a,metadata.name!=a"}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=a/b"}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.uid=x"}}
    expect: {status: 400}

- id: option-numbers
  rows: [128, 134]
  title: Numeric parameters are parsed as Go does
  steps:
  - request: {path: "${flunders}", query: {limit: "1.5"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {limit: ""}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {limit: "0x10"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {limit: "+1"}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {limit: "9223372036854775807"}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {limit: "9223372036854775808"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {timeoutSeconds: "-3"}}
    expect: {status: 200}
