- id: versions-convert
  rows: [39]
  title: An object is the same in every version of its kind
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201, body: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: r, referenceType: Flunder}}}
    capture: {rv: /body/metadata/resourceVersion, uid: /body/metadata/uid}
  - request: {path: "${v1beta1Flunders}/a"}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1beta1, kind: Flunder, metadata: {name: a, uid: "${uid}", resourceVersion: "${rv}", labels: {app: x}}, spec: {flunderReference: r, referenceType: Flunder}}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: b}, spec: {fischerReference: f, referenceType: Fischer}}}
    expect: {status: 201, body: {apiVersion: wardle.example.com/v1beta1, spec: {fischerReference: f, referenceType: Fischer}}}
  - request: {path: "${flunders}/b"}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: f, referenceType: Fischer, fischerReference: {$absent: true}}}}
  - request: {path: "${v1beta1Flunders}"}
    expect: {status: 200, body: {kind: FlunderList, apiVersion: wardle.example.com/v1beta1, items: [{spec: {flunderReference: r}}, {spec: {fischerReference: f}}]}}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {kind: FlunderList, apiVersion: wardle.example.com/v1alpha1, items: [{spec: {reference: r}}, {spec: {reference: f}}]}}
  - request: {path: "${v1beta1Flunders}", query: {labelSelector: app=x, limit: "1"}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${v1beta1Flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, body: {kind: PartialObjectMetadata, metadata: {name: a}}}
  - request: {path: "${v1beta1Flunders}", headers: {accept: "application/json;as=Table;g=meta.k8s.io;v=v1", }, query: {includeObject: Object}}
    expect: {status: 200, body: {kind: Table, rows: [{object: {apiVersion: wardle.example.com/v1beta1}}, {object: {apiVersion: wardle.example.com/v1beta1}}]}}
  - request: {path: "${v1beta1Flunders}/b", headers: {accept: application/yaml}}
    expect: {status: 200}

- id: versions-change
  rows: [39]
  title: A change in one version is visible in all
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PUT, path: "${v1beta1Flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}"}, spec: {fischerReference: f, referenceType: Fischer}}}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1beta1, spec: {fischerReference: f}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {reference: g}}}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: g, referenceType: Fischer}}}
  - request: {method: PATCH, path: "${v1beta1Flunders}/a", headers: {content-type: application/json-patch+json}, body: [{op: test, path: /spec/fischerReference, value: g}, {op: replace, path: /spec/fischerReference, value: h}]}
    expect: {status: 200, body: {spec: {fischerReference: h, referenceType: Fischer}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}"}, spec: {reference: h, referenceType: Fischer}}}
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}"}}}
  - request: {method: PATCH, path: "${v1beta1Flunders}/a", headers: {content-type: application/merge-patch+json}, query: {dryRun: All}, body: {spec: {fischerReference: i}}}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1beta1, spec: {fischerReference: i}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {finalizers: [example.com/f]}}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${v1beta1Flunders}/a"}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1beta1, kind: Flunder, spec: {fischerReference: h}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {finalizers: null}}}
    expect: {status: 200, body: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: h}}}
  - request: {path: "${v1beta1Flunders}/a"}
    expect: {status: 404}

- id: versions-watch
  rows: [39]
  title: Watches of every version see every change, in their version
  steps:
  - watch: {name: old, path: "${flunders}", query: {watch: "1"}}
    expect: {status: 200}
  - watch: {name: new, path: "${v1beta1Flunders}", query: {watch: "1"}}
    expect: {status: 200}
  - watch: {name: selected, path: "${v1beta1Flunders}", query: {watch: "1", labelSelector: app=x}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PATCH, path: "${v1beta1Flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: null}}, spec: {flunderReference: s}}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - events:
      of: old
      expect:
      - {type: ADDED, object: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: r}}}
      - {type: MODIFIED, object: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: s}}}
      - {type: DELETED, object: {apiVersion: wardle.example.com/v1alpha1, spec: {reference: s}}}
  - events:
      of: new
      expect:
      - {type: ADDED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: r}}}
      - {type: MODIFIED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: s}}}
      - {type: DELETED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: s}}}
  - events:
      of: selected
      expect:
      - {type: ADDED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: r}}}
      - {type: DELETED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: r}}}
  - watch: {name: resumed, path: "${v1beta1Flunders}", query: {watch: "1", resourceVersion: "${rv}"}}
    expect: {status: 200}
  - events:
      of: resumed
      expect:
      - {type: MODIFIED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: s}}}
      - {type: DELETED, object: {apiVersion: wardle.example.com/v1beta1, spec: {flunderReference: s}}}
  - watch: {name: table, path: "${v1beta1Flunders}", headers: {accept: "application/json;as=Table;g=meta.k8s.io;v=v1"}, query: {watch: "1", resourceVersion: "${rv}", includeObject: Object}}
    expect: {status: 200}
  - events:
      of: table
      expect:
      - {type: MODIFIED, object: {kind: Table, rows: [{object: {apiVersion: wardle.example.com/v1beta1}}]}}
      - {type: DELETED, object: {kind: Table, rows: [{object: {apiVersion: wardle.example.com/v1beta1}}]}}

- id: versions-validation
  rows: [105, 39]
  title: A value that is invalid in the stored version is refused in terms of that version
  steps:
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}, spec: {flunderReference: x, fischerReference: z, referenceType: Flunder}}}
    expect: {status: 422, body: {reason: Invalid, details: {causes: [{field: spec.fischerReference}]}}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}, spec: {flunderReference: x}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.flunderReference}]}}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}, spec: {fischerReference: x, referenceType: Flunder}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.fischerReference}]}}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {metadata: {name: a}, spec: {referenceType: Other}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.referenceType}]}}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {referenceType: Fischer}}}
    expect: {status: 422, body: {details: {causes: [{field: spec.fischerReference}]}}}
  - request: {method: POST, path: "${v1beta1Flunders}", query: {fieldValidation: Strict}, body: {metadata: {name: a}, spec: {reference: x}}}
    expect: {status: 400, body: {reason: BadRequest}}
  - request: {method: POST, path: "${v1beta1Flunders}", body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a}}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: versions-hash
  rows: [39]
  title: The storage version's hash is the same in all versions of a kind
  compare: expected
  steps:
  - request: {path: "${gv}"}
    expect: {status: 200}
    capture: {hash: /body/resources/1/storageVersionHash}
  - request: {path: /apis/wardle.example.com/v1beta1}
    expect: {status: 200, body: {groupVersion: wardle.example.com/v1beta1, resources: [{name: flunders, storageVersionHash: "${hash}"}]}}

- id: versions-fischers
  rows: [33]
  title: A kind is served only in its versions
  steps:
  - request: {path: /apis/wardle.example.com/v1beta1/fischers}
    expect: {status: 404, body: {reason: NotFound}}
    ignore: {/body: "kube-apiserver and the sample have words of their own for paths they do not know"}
