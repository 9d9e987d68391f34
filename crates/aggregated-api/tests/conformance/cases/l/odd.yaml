- id: watch-options-odd
  rows: [134, 138]
  title: Numeric and boolean parameters of a watch are parsed as those of a list
  steps:
  - watch: {name: a, path: "${flunders}", query: {watch: "1", timeoutSeconds: "1.5"}}
    expect: {status: 400}
  - watch: {name: b, path: "${flunders}", query: {watch: "1", timeoutSeconds: "99999999999999999999"}}
    expect: {status: 400}
  - watch: {name: c, path: "${flunders}", query: {watch: "1", timeoutSeconds: "1", limit: abc}}
    expect: {status: 400}
  - watch: {name: d, path: "${flunders}", query: {watch: "1", timeoutSeconds: "1", allowWatchBookmarks: maybe}}
    expect: {status: 200}
  - watch: {name: e, path: "${flunders}", query: {watch: "1", timeoutSeconds: "1", sendInitialEvents: "false"}}
    expect: {status: 422}
  - watch: {name: f, path: "${flunders}", query: {watch: "1", timeoutSeconds: "1", resourceVersionMatch: NotOlderThan}}
    expect: {status: 422}

- id: watch-of-another-namespace-by-field
  rows: [132, 133]
  title: A watch whose field selector names another namespace gets no events
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}", fieldSelector: metadata.namespace=default, timeoutSeconds: "2"}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - ended: w

- id: watch-of-one-namespace-by-field
  rows: [132, 133]
  title: A watch across namespaces can select one by a field
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${gv}/flunders", query: {watch: "1", resourceVersion: "${rv}", fieldSelector: "metadata.namespace=${ns}"}}
    expect: {status: 200}
  - request: {method: POST, path: "${gv}/namespaces/default/flunders", body: {metadata: {name: "${ns}"}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: a}}}]}

- id: watch-metadata-of-the-other-version
  rows: [93, 148]
  title: A watch of metadata works in each version of the kind, with the kind of the metadata
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch:
      name: w
      path: "${v1beta1Flunders}"
      query: {watch: "1", resourceVersion: "${rv}"}
      headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: one}}}}
    expect: {status: 201}
  - request: {method: PATCH, path: "${v1beta1Flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: two}}}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - {type: ADDED, object: {kind: PartialObjectMetadata, apiVersion: meta.k8s.io/v1, metadata: {name: a, labels: {app: one}}}}
      - {type: MODIFIED, object: {kind: PartialObjectMetadata, metadata: {name: a, labels: {app: two}}}}
      - {type: DELETED, object: {kind: PartialObjectMetadata, metadata: {name: a}}}

- id: watch-both-versions
  rows: [137, 148]
  title: Watches of both versions see each write, each in its own version
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: old, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
  - watch: {name: new, path: "${v1beta1Flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}, spec: {flunderReference: r, referenceType: Flunder}}}
    expect: {status: 201}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {reference: s}}}
    expect: {status: 200}
  - request: {method: PATCH, path: "${v1beta1Flunders}/a", headers: {content-type: application/json-patch+json}, body: [{op: replace, path: /spec/flunderReference, value: t}]}
    expect: {status: 200}
  - events:
      of: old
      expect:
      - {type: ADDED, object: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: r, referenceType: Flunder}}}
      - {type: MODIFIED, object: {spec: {reference: s}}}
      - {type: MODIFIED, object: {spec: {reference: t}}}
  - events:
      of: new
      expect:
      - {type: ADDED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: r, referenceType: Flunder}}}
      - {type: MODIFIED, object: {spec: {flunderReference: s}}}
      - {type: MODIFIED, object: {spec: {flunderReference: t}}}

- id: deletecollection-with-finalizers
  rows: [37, 148, 204]
  title: A deletion of a collection marks objects with finalizers; a watch sees DELETED when the last finalizer is removed
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/x]}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - watch: {name: w, path: "${flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
  - request: {method: DELETE, path: "${flunders}", rawQuery: dryRun=All}
    expect: {status: 200, body: {items: {$length: 1}}}
    ignore: {/body/items: "whether they are marked already: upstream's list is what it found, with the marks that the deletion made"}
  - request: {method: DELETE, path: "${flunders}"}
    expect: {status: 200, body: {items: {$length: 1}}}
    ignore: {/body/items: "whether they are marked already: upstream's list is what it found, with the marks that the deletion made"}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {finalizers: null}}}
    expect: {status: 200}
  - events:
      of: w
      expect:
      - {type: MODIFIED, object: {metadata: {name: a, deletionTimestamp: {$present: true}}}}
      - {type: DELETED, object: {metadata: {name: a}}}
