- id: accept-zero-quality
  rows: [92]
  title: A clause with quality 0 is handled as upstream does
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;q=0,application/yaml"}}

- id: accept-on-create
  rows: [91, 95]
  title: A create returns the requested form
  steps:
  - request: {method: POST, path: "${flunders}", headers: {accept: application/yaml}, body: {metadata: {name: a}}}
    expect: {status: 201, headers: {content-type: application/yaml}}
  - request: {method: POST, path: "${flunders}", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}, body: {metadata: {name: b}}}
    expect: {status: 201, body: {kind: Table}}
  - request: {method: DELETE, path: "${flunders}/b", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a", headers: {accept: application/yaml}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: Status}}

- id: accept-table-of-deletion
  rows: [93, 94]
  title: A deletion requested as a Table
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}

- id: accept-metadata-of-deletion
  rows: [93]
  title: A deletion requested as PartialObjectMetadata
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}}

- id: metadata-of-pending-deletion
  rows: [93]
  title: A deletion that waits for finalizers can return PartialObjectMetadata
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/wait]}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}}
    expect: {status: 200, body: {kind: PartialObjectMetadata, metadata: {deletionTimestamp: {$present: true}}}}

- id: table-on-discovery
  rows: [42, 94]
  title: Discovery is not converted to a Table
  steps:
  - request: {path: "${gv}", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"}}
    expect: {status: 200, body: {kind: APIResourceList}}

- id: accept-case
  rows: [92]
  title: Spaces, upper case and order in an Accept header
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept: "Application/JSON"}}
    expect: {status: 406}
    ignore: {/body/message: go-restful has refused before the handler, /body/details: go-restful adds empty ones}
  - request: {path: "${flunders}", headers: {accept: "application/json; as=PartialObjectMetadataList; g=meta.k8s.io; v=v1"}}
    expect: {status: 200, body: {kind: PartialObjectMetadataList}}
  - request: {path: "${flunders}", headers: {accept: "application/json;v=v1;as=PartialObjectMetadataList;g=meta.k8s.io"}}
    expect: {status: 200, body: {kind: PartialObjectMetadataList}}

- id: body-empty
  rows: [95, 108]
  title: A create without a body, or with a list, gets 400
  steps:
  - request: {method: POST, path: "${flunders}"}
    expect: {status: 400}
    ignore: {/body/message: the rest of the text is that of Go's decoder}
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: "[]"}
    expect: {status: 400}
    ignore: {/body/message: the rest of the text is that of Go's decoder}

- id: body-null
  rows: [95, 107]
  title: A create with the body null gets the error for a missing name
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: "null"}
    expect: {status: 422}

- id: body-trailing
  rows: [99, 108]
  title: A body with data after the JSON value
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: "{\"metadata\":{\"name\":\"a\"}} x"}
    ignore: {/body/message: the rest of the text is that of Go's decoder}

- id: body-null-metadata
  rows: [98]
  title: Null fields of metadata count as absent
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: null, annotations: null, finalizers: null}}}
    expect: {status: 201}

- id: body-null-spec
  rows: [98]
  title: A null spec counts as absent
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: null}}
    expect: {status: 201}

- id: body-null-field
  rows: [98]
  title: A null field counts as absent
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}, spec: {reference: null}}}
    expect: {status: 201}

- id: body-deep
  rows: [99]
  title: A body that is nested too deeply gets 400
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: "[", bodyTimes: 20000}
    expect: {status: 400}
    ignore: {/body/message: the rest of the text is that of Go's decoder}

- id: body-unicode
  rows: [98]
  title: Unicode text is stored unchanged
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, annotations: {text: "ü 漢字 \u2028 <&> \\ \" \u0001"}}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a"}
    expect: {status: 200, body: {metadata: {annotations: {text: "ü 漢字 \u2028 <&> \\ \" \u0001"}}}}

- id: warnings-of-metadata
  rows: [99]
  title: Unknown fields of metadata cause a warning
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, nothing: x}}}
    expect: {status: 201, headers: {warning: {$contains: 'unknown field \"metadata.nothing\"'}}}
    ignore: {/headers/warning: "the oracle adds that it is deprecated"}
