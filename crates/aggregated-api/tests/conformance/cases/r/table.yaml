- id: table-of-list
  rows: [94, 215, 216]
  title: The Table of a list has its resourceVersion, columns, and rows with metadata
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request:
      path: "${flunders}"
      headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json"}
    expect:
      status: 200
      headers: {content-type: application/json}
      body:
        kind: Table
        apiVersion: meta.k8s.io/v1
        metadata: {resourceVersion: {$atLeast: "${rv}"}}
        columnDefinitions: {$contains: {name: Name, type: string, format: name, priority: 0}}
        rows:
        - cells: {$contains: a}
          object:
            kind: PartialObjectMetadata
            apiVersion: meta.k8s.io/v1
            metadata: {name: a, namespace: "${ns}", labels: {app: x}, creationTimestamp: {$present: true}}
            spec: {$absent: true}

- id: table-of-one
  rows: [94, 215]
  title: The Table of an object has its resourceVersion
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {kind: Table, metadata: {resourceVersion: "${rv}"}, rows: [{object: {metadata: {name: a}}}]}}

- id: table-columns
  rows: [217]
  title: Columns are those declared, by default name and age
  compare: ours
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect:
      status: 200
      body:
        columnDefinitions:
        - {name: Name, type: string, format: name, description: {$present: true}, priority: 0}
        - {name: Age, type: date, format: "", description: {$present: true}, priority: 0}
        rows: [{cells: [a, {$regex: "^[0-9]+s$"}]}]

- id: table-empty
  rows: [218]
  title: An empty Table has rows, columns and a resourceVersion
  oracleDisagrees: k8s.io/apiserver/pkg/registry/rest/table.go (no rows are null)
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {kind: Table, metadata: {resourceVersion: {$present: true}}, columnDefinitions: {$present: true}, rows: []}}

- id: table-v1beta1
  rows: [215]
  title: A Table can be requested in its old version
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Table;v=v1beta1;g=meta.k8s.io"}}
    expect: {status: 200, body: {kind: Table, apiVersion: meta.k8s.io/v1beta1}}

- id: table-unknown-version
  rows: [218]
  title: A Table in an unknown version is skipped
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Table;v=v9;g=meta.k8s.io,application/json"}}
    expect: {status: 200, body: {kind: FlunderList}}

- id: table-yaml
  rows: [94]
  title: A table can be YAML
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept: "application/yaml;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: Table}}

- id: table-include-object
  rows: [94, 216]
  title: Rows have no object, metadata or the whole object, as includeObject says
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {includeObject: None}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {rows: [{object: {$anyOf: [null, {$absent: true}]}}]}}
  - request: {path: "${flunders}", query: {includeObject: Metadata}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {rows: [{object: {kind: PartialObjectMetadata}}]}}
  - request: {path: "${flunders}", query: {includeObject: Object}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {rows: [{object: {kind: Flunder, apiVersion: wardle.example.com/v1alpha1, spec: {reference: r}}}]}}

- id: table-include-unknown
  rows: [94]
  title: An unknown includeObject gets 400
  oracleDisagrees: k8s.io/apimachinery/pkg/apis/meta/v1/validation/validation.go (ValidateTableOptions has another message)
  steps:
  - request: {path: "${flunders}", query: {includeObject: Foo}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 400, body: {message: {$contains: 'unrecognized includeObject value: "Foo"'}}}

- id: table-pages
  rows: [227, 128]
  title: Tables have pages too
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "2"}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {metadata: {continue: {$present: true}, remainingItemCount: 1}, rows: {$length: 2}}}
    capture: {token: /body/metadata/continue}
  - request: {path: "${flunders}", query: {limit: "2", continue: "${token}"}, headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {metadata: {continue: {$absent: true}}, rows: [{object: {metadata: {name: a003}}}]}}

- id: round-trip
  rows: [221]
  title: An object is read back as it was written, as kubectl apply needs
  steps:
  - request:
      method: POST
      path: "${flunders}"
      query: {fieldManager: kubectl-client-side-apply, fieldValidation: Strict}
      body:
        apiVersion: wardle.example.com/v1alpha1
        kind: Flunder
        metadata: {name: a, annotations: {kubectl.kubernetes.io/last-applied-configuration: "{\"a\": \"<b>&é\"}\n"}}
        spec: {reference: r, referenceType: Fischer}
    expect: {status: 201}
  - request: {path: "${flunders}/a"}
    expect:
      status: 200
      body:
        metadata: {annotations: {kubectl.kubernetes.io/last-applied-configuration: "{\"a\": \"<b>&é\"}\n"}}
        spec: {reference: r, referenceType: Fischer}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: {fieldManager: kubectl-client-side-apply, fieldValidation: Strict}
      headers: {content-type: application/merge-patch+json}
      body: {metadata: {labels: {app: x}}}
    expect: {status: 200, body: {metadata: {labels: {app: x}}, spec: {reference: r}}}

- id: label-and-annotate
  rows: [226]
  title: Merge patches set and remove labels and annotations
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}}}
    expect: {status: 201}
  - request: {method: PATCH, path: "${flunders}/a", query: {fieldManager: kubectl-label}, headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: null, tier: web}}}}
    expect: {status: 200, body: {metadata: {labels: {tier: web, app: {$absent: true}}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: {fieldManager: kubectl-annotate}, headers: {content-type: application/merge-patch+json}, body: {metadata: {annotations: {note: text}}}}
    expect: {status: 200, body: {metadata: {annotations: {note: text}, labels: {tier: web}}}}

- id: wait-for-deletion
  rows: [224]
  title: A watch of one object sees its deletion, as kubectl wait needs
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - watch:
      name: w
      path: "${flunders}"
      query: {watch: "true", sendInitialEvents: "true", resourceVersionMatch: NotOlderThan, allowWatchBookmarks: "true", fieldSelector: metadata.name=a}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: a}}}, {type: BOOKMARK}]}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - events: {of: w, expect: [{type: DELETED, object: {metadata: {name: a}}}]}

- id: dry-run-for-diff
  rows: [222]
  title: A dry run returns the same response as the write, and changes nothing
  steps:
  - request: {method: POST, path: "${flunders}", query: {dryRun: All}, body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201, body: {metadata: {name: a}, spec: {reference: r, referenceType: Flunder}}}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}
