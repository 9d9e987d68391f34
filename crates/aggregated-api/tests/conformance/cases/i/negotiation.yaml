- id: json-is-the-default
  rows: [91]
  title: Without an Accept header, or with */*, the response is JSON
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {path: "${flunders}", headers: {accept: "*/*"}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {path: "${flunders}", headers: {accept: ""}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: yaml
  rows: [91]
  title: A response can be YAML
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", headers: {accept: application/yaml}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: Flunder, metadata: {name: a}, spec: {reference: r}}}
  - request: {path: "${flunders}", headers: {accept: "application/yaml"}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: FlunderList, items: {$length: 1}}}

- id: protobuf-falls-back
  rows: [91, 96]
  title: A client that prefers protobuf and accepts JSON gets JSON
  compare: expected
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json,application/vnd.kubernetes.protobuf"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: protobuf-first
  rows: [91, 96]
  title: A client that names protobuf first gets metadata in protobuf, and everything else in JSON
  compare: ours
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/vnd.kubernetes.protobuf,application/json"}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request:
      path: "${flunders}"
      headers: {accept: "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json"}
    expect: {status: 200, headers: {content-type: application/vnd.kubernetes.protobuf}}

- id: nothing-acceptable
  rows: [92, 116]
  title: An Accept header without a supported type gets 406 in JSON
  oracleDisagrees: github.com/emicklei/go-restful/v3/jsr311.go (its message, before the handler is asked)
  steps:
  - request: {path: "${flunders}", headers: {accept: application/foo}}
    expect: {status: 406, headers: {content-type: application/json}, body: {kind: Status, reason: NotAcceptable, message: {$contains: "only the following media types are accepted: application/json, application/yaml"}, code: 406}}
  - request: {path: "${flunders}", headers: {accept: text/html}}
    expect: {status: 406, body: {kind: Status, reason: NotAcceptable}}

- id: accept-quality
  rows: [92]
  title: Clauses of an Accept header are ordered by quality
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;q=0.5,application/yaml;q=0.9"}}
    expect: {status: 200, headers: {content-type: application/yaml}}
  - request: {path: "${flunders}", headers: {accept: "text/html,application/json;q=0.1"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: unknown-transformation
  rows: [92]
  title: A clause with an unknown transformation is skipped
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Foo;g=x;v=v1,application/json"}}
    expect: {status: 200, headers: {content-type: application/json}, body: {kind: FlunderList}}
  - request: {path: "${flunders}", headers: {accept: "application/json;as=Foo;g=x;v=v1"}}
    expect: {status: 406, body: {reason: NotAcceptable, message: {$contains: only the following media types are accepted}}}
    ignore: {/body/message: it lists the types of the server}
  - request: {path: "${flunders}", headers: {accept: "application/json;profile=nopeer"}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {path: "${flunders}", headers: {accept: "application/json;charset=utf-8"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: metadata-of-one
  rows: [93]
  title: An object can be requested as PartialObjectMetadata
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect:
      status: 200
      headers: {content-type: application/json}
      body:
        kind: PartialObjectMetadata
        apiVersion: meta.k8s.io/v1
        metadata: {name: a, namespace: "${ns}", labels: {app: x}, uid: {$present: true}, resourceVersion: {$present: true}}
        spec: {$absent: true}

- id: metadata-in-yaml
  rows: [93]
  title: PartialObjectMetadata can be YAML
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", headers: {accept: "application/yaml;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: PartialObjectMetadata}}

- id: metadata-of-list
  rows: [93]
  title: A list can be requested as PartialObjectMetadataList, and each item has its kind
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}, spec: {reference: r}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {limit: "1"}, headers: {accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}}
    expect:
      status: 200
      body:
        kind: PartialObjectMetadataList
        apiVersion: meta.k8s.io/v1
        metadata: {resourceVersion: {$present: true}, continue: {$present: true}, remainingItemCount: 1}
        items: [{kind: PartialObjectMetadata, apiVersion: meta.k8s.io/v1, metadata: {name: a}, spec: {$absent: true}}]

- id: metadata-of-list-empty
  rows: [93, 98]
  title: An empty PartialObjectMetadataList has the field items
  oracleDisagrees: k8s.io/apiserver/pkg/endpoints/handlers/response.go (asPartialObjectMetadataList makes null of no items)
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, body: {kind: PartialObjectMetadataList, items: []}}

- id: metadata-kind-mismatch
  rows: [93]
  title: A list requested as PartialObjectMetadata gets 406
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect: {status: 406, body: {reason: NotAcceptable}}
    ignore: {/body/message: a case of its own}

- id: metadata-one-as-list
  rows: [93]
  title: An object requested as PartialObjectMetadataList gets 406
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}}
    expect: {status: 406, body: {reason: NotAcceptable}}
    ignore: {/body/message: it ends with the name of a Go type}

- id: metadata-of-writes
  rows: [93, 183]
  title: Writes can return PartialObjectMetadata, and a deletion returns its Status
  steps:
  - request:
      method: POST
      path: "${flunders}"
      headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}
      body: {metadata: {name: a}, spec: {reference: r}}
    expect: {status: 201, body: {kind: PartialObjectMetadata, spec: {$absent: true}}}
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1", content-type: application/merge-patch+json}
      body: {metadata: {labels: {app: x}}}
    expect: {status: 200, body: {kind: PartialObjectMetadata, metadata: {labels: {app: x}}}}
  - request:
      method: DELETE
      path: "${flunders}/a"
      headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"}
    expect: {status: 200, body: {kind: Status, status: Success}}

- id: metadata-keeps-owners
  rows: [93]
  title: PartialObjectMetadata has the owner references
  steps:
  - request:
      method: POST
      path: "${flunders}"
      body:
        metadata:
          name: a
          ownerReferences: [{apiVersion: v1, kind: Namespace, name: default, uid: 11111111-2222-3333-4444-555555555555}]
          finalizers: [example.com/wait]
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}}
    expect: {status: 200, body: {items: [{metadata: {ownerReferences: [{kind: Namespace, name: default}], finalizers: [example.com/wait]}}]}}
    ignore: {/body/items/0/metadata: "the garbage collector marks the object meanwhile, for its owner is not there"}

- id: body-types
  rows: [95]
  title: A body can be JSON or YAML; the content type may have parameters or be missing
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/yaml}, body: "metadata:\n  name: a\nspec:\n  reference: r\n"}
    expect: {status: 201, headers: {content-type: application/json}, body: {spec: {reference: r}}}
  - request: {method: POST, path: "${flunders}", headers: {content-type: "application/json; charset=utf-8"}, body: "{\"metadata\":{\"name\":\"b\"}}"}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: "{\"metadata\":{\"name\":\"c\"}}"}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", headers: {content-type: text/plain}, body: "{\"metadata\":{\"name\":\"d\"}}"}
    expect:
      status: 415
      body: {reason: UnsupportedMediaType, message: {$contains: "the body of the request was in an unknown format - accepted media types include: application/json, application/yaml"}}
    ignore: {/body/message: "it lists the types of the server"}

- id: delete-options-types
  rows: [95, 193]
  title: DeleteOptions are read in each of their kinds
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a001", body: {kind: DeleteOptions, apiVersion: v1}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a002", body: {kind: DeleteOptions, apiVersion: wardle.example.com/v1alpha1}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a003", body: {kind: DeleteOptions, apiVersion: meta.k8s.io/v1}}
    expect: {status: 200}

- id: cbor
  rows: [97]
  title: CBOR is not served, and a client that also accepts JSON gets JSON
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/cbor,application/json"}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/cbor}, body: "x"}
    expect: {status: 415}
    ignore: {/body/message: "it lists the types of the server"}

- id: null-creation-time
  rows: [98]
  title: A null creationTimestamp is accepted, and times have whole seconds
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, creationTimestamp: null}}}
    expect: {status: 201, body: {metadata: {creationTimestamp: {$regex: "^\\d{4}-\\d\\d-\\d\\dT\\d\\d:\\d\\d:\\d\\dZ$"}, selfLink: {$absent: true}}}}

- id: duplicate-fields
  rows: [99]
  title: The last of duplicate fields counts, with a warning; strict validation refuses them
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: '{"metadata":{"name":"a"},"spec":{"reference":"one","reference":"two"}}'}
    expect: {status: 201, headers: {warning: {$present: true}}, body: {spec: {reference: two}}}
    ignore: {/headers/warning: "the oracle adds that it is deprecated"}
  - request: {method: POST, path: "${flunders}", query: {fieldValidation: Strict}, headers: {content-type: application/json}, body: '{"metadata":{"name":"b"},"spec":{"reference":"one","reference":"two"}}'}
    expect: {status: 400, body: {reason: BadRequest, message: {$contains: 'strict decoding error: duplicate field "spec.reference"'}}}
  - request: {method: POST, path: "${flunders}", query: {fieldValidation: Strict}, headers: {content-type: application/json}, body: '{"metadata":{"name":"c"},"spec":{"Reference":"one"}}'}
    expect: {status: 400, body: {message: {$contains: 'unknown field "spec.Reference"'}}}

- id: errors-are-not-transformed
  rows: [100]
  title: An error is a Status, whatever the client requested
  steps:
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
    expect: {status: 404, headers: {content-type: application/json}, body: {kind: Status, reason: NotFound}}
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}}
    expect: {status: 404, headers: {content-type: application/json}, body: {kind: Status, reason: NotFound}}

- id: accept-type-wildcard
  rows: [92]
  title: application/* gets JSON
  oracleDisagrees: github.com/emicklei/go-restful/v3/route.go (matchesAccept knows */* only)
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/*"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: errors-in-yaml
  rows: [91, 100]
  title: An error is YAML if the client requests YAML
  steps:
  - request: {path: "${flunders}/b", headers: {accept: application/yaml}}
    expect: {status: 404, headers: {content-type: application/yaml}, body: {kind: Status, reason: NotFound}}

- id: metadata-v1beta1
  rows: [93]
  title: PartialObjectMetadata can be requested in its old version
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1beta1"}}
    expect: {status: 200, body: {kind: PartialObjectMetadata, apiVersion: meta.k8s.io/v1beta1}}
  - request: {path: "${flunders}", headers: {accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1beta1"}}
    expect: {status: 200, body: {kind: PartialObjectMetadataList, apiVersion: meta.k8s.io/v1beta1}}

- id: metadata-mismatch-text
  rows: [93]
  title: The 406 names a metadata kind that does not match
  steps:
  - request: {path: "${flunders}", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect: {status: 406, body: {reason: NotAcceptable, message: {$contains: "you requested PartialObjectMetadata, but the requested object is a list"}}}
    ignore: {/body/message: it ends with the name of a Go type}
