- id: list-pages
  rows: [128]
  title: Pages come in order from one snapshot; each but the last has a token and the remaining count
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 5
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "2"}}
    expect:
      status: 200
      body:
        metadata: {continue: {$regex: "^[A-Za-z0-9_-]+=*$"}, remainingItemCount: 3}
        items: [{metadata: {name: a001}}, {metadata: {name: a002}}]
    capture: {token: /body/metadata/continue, rv: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a0035}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a004"}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {limit: "2", continue: "${token}"}}
    expect:
      status: 200
      body:
        metadata: {resourceVersion: "${rv}", continue: {$present: true}, remainingItemCount: 1}
        items: [{metadata: {name: a003}}, {metadata: {name: a004}}]
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "2", continue: "${token}"}}
    expect:
      status: 200
      body:
        metadata: {resourceVersion: "${rv}", continue: {$absent: true}, remainingItemCount: {$absent: true}}
        items: [{metadata: {name: a005}}]

- id: list-pages-exactly
  rows: [128]
  title: A page with all items has no token
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "3"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}, remainingItemCount: {$absent: true}}, items: {$length: 3}}}

- id: list-pages-selector
  rows: [128]
  title: Pages with a selector continue until all items are found, and have no remaining count
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "b${i}", labels: {app: x}}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "2", labelSelector: app=x}}
    expect:
      status: 200
      body:
        metadata: {continue: {$present: true}, remainingItemCount: {$absent: true}}
        items: [{metadata: {name: b001}}, {metadata: {name: b002}}]
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "2", labelSelector: app=x, continue: "${token}"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: [{metadata: {name: b003}}]}}

- id: list-pages-without-limit
  rows: [128]
  title: A token without a limit returns all remaining items
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 4
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1"}}
    expect: {status: 200, body: {items: [{metadata: {name: a001}}]}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {continue: "${token}"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, items: {$length: 3}}}

- id: list-limit-at-zero
  rows: [125]
  title: A limit with resourceVersion 0 may be ignored, but no item is lost
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}"}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {limit: "2", resourceVersion: "0"}}
    expect: {status: 200, body: {items: {$length: 3}}}
    eventually: true

- id: continue-with-version
  rows: [129]
  title: A token with a resourceVersion gets 400
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1"}}
    expect: {status: 200}
    capture: {token: /body/metadata/continue, rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}", query: {limit: "1", continue: "${token}", resourceVersion: "${rv}"}}
    expect:
      status: 400
      body: {reason: BadRequest, message: {$contains: specifying resource version is not allowed when using continue}}
  - request: {path: "${flunders}", query: {limit: "1", continue: "${token}", resourceVersion: "0"}}
    expect: {status: 200, body: {items: [{metadata: {name: a002}}]}}

- id: continue-garbage
  rows: [129]
  title: An invalid token gets 400
  steps:
  - request: {path: "${flunders}", query: {limit: "1", continue: abc}}
    expect:
      status: 400
      body: {reason: BadRequest, message: {$contains: "continue key is not valid"}}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}
  - # {"v":"meta.k8s.io/v1","rv":1,"start":"../x"}
    request: {path: "${flunders}", query: {limit: "1", continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MSwic3RhcnQiOiIuLi94In0}}
    expect: {status: 400, body: {reason: BadRequest, message: {$contains: "continue key is not valid"}}}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}

- id: continue-expired
  rows: [130, 111]
  title: A token of a compacted snapshot gets 410 with a token that continues at the latest version
  exclusive: true
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - compact: "${rv}"
  - # {"v":"meta.k8s.io/v1","rv":1,"start":"a002\u0000"}
    request: {path: "${flunders}", query: {limit: "1", continue: eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MSwic3RhcnQiOiJhMDAyXHUwMDAwIn0}}
    expect:
      status: 410
      body:
        reason: Expired
        message: {$contains: The provided continue parameter is too old to display a consistent list result}
        metadata: {continue: {$present: true}}
        code: 410
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "1", continue: "${token}"}}
    expect: {status: 200, body: {items: [{metadata: {name: a003}}]}}

- id: list-exact-expired
  rows: [111, 125]
  title: A list at a compacted version gets 410 Expired
  exclusive: true
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - compact: "${rv}"
  - request: {path: "${flunders}", query: {resourceVersion: "1", resourceVersionMatch: Exact}}
    expect: {status: 410, body: {reason: Expired, message: The resourceVersion for the provided list is too old., code: 410}}
