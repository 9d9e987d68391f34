- id: watch-framing
  rows: [137, 15, 156]
  title: A watch is a stream of JSON lines whose objects are those of a GET
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
    expect: {status: 200, length: false, headers: {content-type: application/json, cache-control: "no-cache, private"}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
    capture: {uid: /body/metadata/uid, created: /body/metadata/resourceVersion}
  - events:
      of: w
      expect:
      - type: ADDED
        object:
          kind: Flunder
          apiVersion: wardle.example.com/v1alpha1
          metadata: {name: a, namespace: "${ns}", uid: "${uid}", resourceVersion: "${created}", labels: {app: x}}
          spec: {reference: r, referenceType: Flunder}

- id: watch-yaml
  rows: [137, 92]
  title: A watch in YAML gets 406
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}, headers: {accept: application/yaml}}
    expect: {status: 406, body: {reason: NotAcceptable}}
    compare: expected

- id: watch-refusals
  rows: [138]
  title: An invalid watch gets an HTTP error, not an event
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", labelSelector: "%"}}
    expect: {status: 400, body: {reason: BadRequest}}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", fieldSelector: spec.foo=1}}
    expect: {status: 400, body: {reason: BadRequest}}
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}, headers: {accept: text/html}}
    expect: {status: 406, body: {reason: NotAcceptable}}
    compare: expected

- id: watch-forbidden
  rows: [138, 110]
  title: A watch without permission gets 403
  routes: [direct]
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}, as: bob}
    expect: {status: 403, body: {reason: Forbidden, message: {$contains: 'cannot watch resource "flunders"'}}}

- id: watch-bad-version
  rows: [127]
  title: A watch from an invalid resourceVersion is refused
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: abc}}
    expect: {status: {$anyOf: [400, 500]}, body: {message: {$contains: 'resourceVersion: Invalid value: "abc"'}}}
    compare: expected

- id: watch-from-version
  rows: [139, 148]
  title: A watch from a resourceVersion sends every later change once and in order
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201}
    capture: {first: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "true", resourceVersion: "${rv}"}}
    expect: {status: 200}
  - request:
      method: PUT
      path: "${flunders}/a"
      body: {metadata: {name: a, resourceVersion: "${first}"}, spec: {reference: two}}
    expect: {status: 200}
    capture: {second: /body/metadata/resourceVersion}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: last}}}
    expect: {status: 201}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {metadata: {name: a, resourceVersion: "${first}"}, spec: {reference: one}}}
      - {type: MODIFIED, object: {metadata: {name: a, resourceVersion: "${second}"}, spec: {reference: two}}}
      - {type: DELETED, object: {metadata: {name: a, resourceVersion: {$above: "${second}"}}, spec: {reference: two}}}
      - {type: ADDED, object: {metadata: {name: last}}}

- id: watch-restarted
  rows: [139]
  title: A watch that resumes at the last resourceVersion misses nothing
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: c}}}
    expect: {status: 201}
  - watch: {name: first, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
  - events: {of: first, expect: [{type: ADDED, object: {metadata: {name: b}}}]}
    capture: {seen: /events/0/object/metadata/resourceVersion}
  - close: first
  - watch: {name: second, path: "${flunders}", query: {watch: "1", resourceVersion: "${seen}"}}
  - events: {of: second, expect: [{type: ADDED, object: {metadata: {name: c}}}]}

- id: watch-other-namespace
  rows: [133, 139]
  title: A watch of a namespace gets no events of others; one across namespaces does
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: all, path: "${gv}/flunders", query: {watch: "1", resourceVersion: "${rv}", labelSelector: "case=${ns}"}}
  - watch: {name: other, path: "${gv}/namespaces/default/flunders", query: {watch: "1", resourceVersion: "${rv}", labelSelector: "case=${ns}"}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${gv}/namespaces/default/flunders", body: {metadata: {name: "${ns}", labels: {case: "${ns}"}}}}
    expect: {status: 201}
  - events: {of: all, expect: [{type: ADDED, object: {metadata: {name: a}}}, {type: ADDED, object: {metadata: {name: "${ns}"}}}]}
  - events: {of: other, expect: [{type: ADDED, object: {metadata: {name: "${ns}"}}}]}

- id: watch-from-nothing
  rows: [140]
  title: A watch without a resourceVersion begins with the existing objects
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}}
    expect: {status: 200}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: a}}}]}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}]}

- id: watch-from-zero
  rows: [140]
  title: A watch of one name from resourceVersion 0 begins with that object, as kubectl get -w needs
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {resourceVersion: "0"}}
    expect: {status: 200, body: {items: {$length: 2}}}
    eventually: true
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "0", fieldSelector: metadata.name=b}}
    expect: {status: 200}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}]}

- id: watch-from-nothing-bookmarks
  rows: [140]
  title: A watch with bookmarks and without a resourceVersion ends its initial events with the marked bookmark
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", allowWatchBookmarks: "true"}}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {metadata: {name: a}}}
      - {type: BOOKMARK, object: {metadata: {annotations: {k8s.io/initial-events-end: "true"}}}}

- id: watch-too-old
  rows: [141, 111]
  title: A watch from a compacted resourceVersion gets 200 and an ERROR event with 410 Expired, and ends
  exclusive: true
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - compact: "${rv}"
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "1"}}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - type: ERROR
        object:
          kind: Status
          apiVersion: v1
          metadata: {}
          status: Failure
          message: {$regex: "^too old resource version: 1 \\([0-9]+\\)$"}
          reason: Expired
          code: 410
  - ended: w

- id: watch-future
  rows: [142]
  title: A watch from a future resourceVersion is accepted and gets no events
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv+1000000}", timeoutSeconds: "2"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - ended: w

- id: watch-deleted-version
  rows: [148, 124]
  title: DELETED has the last state with the resourceVersion of the deletion
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion, uid: /body/metadata/uid}
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {resourceVersion: "${rv}"}}}]}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - type: DELETED
        object:
          kind: Flunder
          metadata: {name: a, uid: "${uid}", labels: {app: x}, resourceVersion: {$above: "${rv}"}}
          spec: {reference: r}

- id: watch-metadata-keeps-owners
  rows: [93, 148]
  title: A watch of metadata has owner references and UID in every event, as the garbage collector needs
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "1", resourceVersion: "${rv}"}
      headers: {accept: application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1}
    expect: {status: 200, headers: {content-type: application/json}}
  - request:
      method: POST
      path: "${flunders}"
      body:
        metadata:
          name: a
          finalizers: [example.com/wait]
          ownerReferences: [{apiVersion: example.com/v1, kind: Owner, name: o, uid: 11111111-2222-3333-4444-555555555555}]
        spec: {reference: r}
    expect: {status: 201}
    capture: {uid: /body/metadata/uid}
  - events:
      of: w
      expect:
      - type: ADDED
        object:
          kind: PartialObjectMetadata
          apiVersion: meta.k8s.io/v1
          metadata: {name: a, uid: "${uid}", ownerReferences: [{uid: 11111111-2222-3333-4444-555555555555}]}
          spec: {$absent: true}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - type: MODIFIED
        object:
          kind: PartialObjectMetadata
          metadata: {deletionTimestamp: {$present: true}, ownerReferences: [{name: o}]}
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: application/merge-patch+json}
      body: {metadata: {finalizers: null}}
    expect: {status: 200}
    ignore: {/body: a case of its own}
  - events:
      of: w
      expect:
      - type: DELETED
        object: {kind: PartialObjectMetadata, metadata: {uid: "${uid}", ownerReferences: [{name: o}]}}

- id: watch-timeout
  rows: [149]
  title: A watch ends after timeoutSeconds without an event, and ignores timeout
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", timeoutSeconds: "2", timeout: 1ms}}
    expect: {status: 200}
  - ended: w

- id: watch-of-one
  rows: [151, 32]
  title: A GET of a name ignores watch=true; below the deprecated watch prefix it is a watch of that name
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/b", query: {watch: "true"}}
    expect: {status: 404, body: {kind: Status, reason: NotFound}}
  - watch: {name: w, path: "${gv}/watch/namespaces/${ns}/flunders/b", query: {resourceVersion: "${rv}"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}]}
  - request: {path: "${flunders}/b", query: {watch: "true", resourceVersion: "${rv}"}}
    expect: {status: 200, body: {kind: Flunder, metadata: {name: b}}}
  - watch: {name: v, path: "${gv}/watch/namespaces/${ns}/flunders/b", query: {fieldSelector: metadata.name=other}}
    expect: {status: 400, body: {reason: BadRequest, message: fieldSelector metadata.name doesn't match requested name}}

- id: watch-prefix
  rows: [152]
  title: A path below the deprecated watch prefix is a watch
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch: {name: w, path: "${gv}/watch/namespaces/${ns}/flunders"}
    expect: {status: 200}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: a}}}]}
  - watch: {name: one, path: "${gv}/watch/namespaces/${ns}/flunders/a"}
    expect: {status: 200}
  - events: {of: one, expect: [{type: ADDED, object: {metadata: {name: a}}}]}

- id: watch-table
  rows: [153]
  title: A watch of tables has the columns only in the first event
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "1", resourceVersion: "${rv}"}
      headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - events:
      of: w
      expect:
      - type: ADDED
        object:
          kind: Table
          apiVersion: meta.k8s.io/v1
          columnDefinitions: {$contains: {name: Name, type: string, format: name}}
          rows: [{cells: {$contains: a}, object: {kind: PartialObjectMetadata, metadata: {name: a}}}]
      - type: ADDED
        object: {kind: Table, columnDefinitions: {$anyOf: [null, {$absent: true}]}, rows: [{object: {metadata: {name: b}}}]}

- id: watch-many
  rows: [154]
  title: Many watches on the connections of one kube-apiserver all get each event
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: "w${i}", path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
    repeat: 40
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - events: {of: "w${i}", expect: [{type: ADDED, object: {metadata: {name: a}}}]}
    repeat: 40

- id: watch-slow
  rows: [150]
  title: A watch that nobody reads delays neither writes nor other watches
  routes: [direct]
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: unread, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/yaml}, body: "{metadata: {name: a${i}, annotations: {t: \"${long}\"}}}"}
    repeat: 60
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1"}}
    capture: {rv: /body/metadata/resourceVersion}
    ignore: {/body: it is long}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: last}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: last}}}]}
