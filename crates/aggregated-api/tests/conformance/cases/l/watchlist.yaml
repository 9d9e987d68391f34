- id: watchlist
  rows: [143, 144, 146]
  title: A watch that sends its initial events ends them with a marked bookmark and goes on
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true"}
    expect: {status: 200, headers: {content-type: application/json}}
  - events:
      of: w
      sorted: true
      expect:
      - {type: ADDED, object: {kind: Flunder, metadata: {name: a}, spec: {reference: r}}}
      - {type: ADDED, object: {kind: Flunder, metadata: {name: b}}}
      - type: BOOKMARK
        object:
          kind: Flunder
          apiVersion: wardle.example.com/v1alpha1
          metadata: {resourceVersion: {$atLeast: "${rv}"}, annotations: {k8s.io/initial-events-end: "true"}}
    capture: {end: /events/2/object/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: c}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: c, resourceVersion: {$above: "${end}"}}}}]}

- id: watchlist-empty
  rows: [143]
  title: The marked bookmark is sent also if there are no objects, or none is selected
  steps:
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true"}
  - events: {of: w, expect: [{type: BOOKMARK, object: {metadata: {resourceVersion: {$regex: "^[1-9]"}, annotations: {k8s.io/initial-events-end: "true"}}}}]}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: v
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true", labelSelector: app=x}
  - events: {of: v, expect: [{type: BOOKMARK, object: {metadata: {resourceVersion: {$atLeast: "${rv}"}, annotations: {k8s.io/initial-events-end: "true"}}}}]}

- id: watchlist-at-version
  rows: [143]
  title: The marked bookmark is not older than the requested resourceVersion
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true", resourceVersion: "${rv}"}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {metadata: {name: a}}}
      - {type: BOOKMARK, object: {metadata: {resourceVersion: {$atLeast: "${rv}"}, annotations: {k8s.io/initial-events-end: "true"}}}}

- id: watchlist-metadata
  rows: [93, 143]
  title: The marked bookmark keeps its mark in a watch of metadata
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true"}
      headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {kind: PartialObjectMetadata, metadata: {name: a}}}
      - type: BOOKMARK
        object: {kind: PartialObjectMetadata, apiVersion: meta.k8s.io/v1, metadata: {annotations: {k8s.io/initial-events-end: "true"}}}

- id: watchlist-table
  rows: [143, 153]
  title: The marked bookmark keeps its mark in a watch of tables
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true"}
      headers: {accept: "application/json;as=Table;g=meta.k8s.io;v=v1"}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {kind: Table, rows: [{object: {metadata: {name: a}}}]}}
      - type: BOOKMARK
        object: {kind: Table, rows: [{object: {metadata: {annotations: {k8s.io/initial-events-end: "true"}}}}]}

- id: watchlist-validation
  rows: [145, 138]
  title: Contradictory options of initial events get 422
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", sendInitialEvents: "true"}}
    expect:
      status: 422
      body:
        reason: Invalid
        message: {$contains: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan}
        details: {group: meta.k8s.io, kind: ListOptions, causes: [{reason: FieldValueForbidden, field: resourceVersionMatch}]}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersionMatch: NotOlderThan, resourceVersion: "5"}}
    expect:
      status: 422
      body: {message: {$contains: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided}, details: {kind: ListOptions}}

- id: watchlist-validation-exact
  rows: [145]
  title: Initial events of exactly a version are 422 for two causes
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", sendInitialEvents: "true", resourceVersionMatch: Exact, resourceVersion: "5"}}
    expect: {status: 422, body: {details: {kind: ListOptions, causes: {$length: 2}}}}

- id: watchlist-off
  rows: [145]
  title: Initial events can be refused
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", sendInitialEvents: "false", resourceVersionMatch: NotOlderThan}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}]}

- id: watchlist-no-bookmarks
  rows: [145]
  title: Without bookmarks there are initial events and no mark
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan}}
    expect: {status: 200}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: a}}}]}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}]}

- id: watchlist-future
  rows: [142, 112]
  title: Initial events of a version not reached in three seconds are an ERROR event 504
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "1", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true", resourceVersion: "${rv+1000000}"}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - {type: ERROR, object: {kind: Status, reason: Timeout, code: 504, details: {causes: [{reason: ResourceVersionTooLarge}], retryAfterSeconds: 1}}}
  - ended: w

- id: bookmark-before-end
  rows: [146]
  title: A watch that takes bookmarks gets one shortly before its end, though nothing matched
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {later: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", allowWatchBookmarks: "true", timeoutSeconds: "4", labelSelector: app=x}}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - type: BOOKMARK
        object:
          kind: Flunder
          apiVersion: wardle.example.com/v1alpha1
          metadata: {resourceVersion: {$atLeast: "${later}"}, name: {$absent: true}, annotations: {$absent: true}}

- id: bookmark-unasked
  rows: [146]
  title: A watch that takes no bookmarks gets none
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", timeoutSeconds: "4", labelSelector: app=x}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - ended: w

- id: selector-transitions
  rows: [147]
  title: Coming to match is ADDED, ceasing to match DELETED with the state before and the version of the change
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", labelSelector: app=x}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: z}}, spec: {reference: one}}}
    expect: {status: 201}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: x}}}}
    expect: {status: 200}
    capture: {entered: /body/metadata/resourceVersion}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {reference: two}}}
    expect: {status: 200}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: z}}, spec: {reference: three}}}
    expect: {status: 200}
    capture: {left: /body/metadata/resourceVersion}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: last, labels: {app: x}}}}
    expect: {status: 201}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {metadata: {name: a, labels: {app: x}, resourceVersion: "${entered}"}}}
      - {type: MODIFIED, object: {metadata: {name: a}, spec: {reference: two}}}
      - {type: DELETED, object: {metadata: {name: a, labels: {app: x}, resourceVersion: "${left}"}, spec: {reference: two}}}
      - {type: ADDED, object: {metadata: {name: last}}}

- id: selector-by-name
  rows: [147, 132]
  title: A watch by name sees the changes of that object only
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", fieldSelector: metadata.name=b}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/b"}
    expect: {status: 200}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: b}}}, {type: DELETED, object: {metadata: {name: b}}}]}
