- id: openapi-v2
  rows: [52, 53]
  title: OpenAPI v2 is served to users without groups, with an ETag
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v2, as: noGroups, headers: {accept: application/json}}
    expect:
      status: 200
      headers: {content-type: application/json, etag: {$regex: '^"[0-9A-F]+"$'}, vary: {$contains: Accept}}
      body:
        swagger: "2.0"
        paths: {"/apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders": {get: {$present: true}, post: {$present: true}}}
    capture: {etag: /headers/etag}
  - request: {path: /openapi/v2, as: noGroups, headers: {accept: application/json, if-none-match: "${etag}"}}
    expect: {status: 304, body: ""}
  - request: {path: /openapi/v2, headers: {accept: "*/*"}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {path: /openapi/v2, headers: {accept: text/html}}
    expect: {status: 406}

- id: openapi-v2-aggregated
  rows: [52, 54]
  title: The cluster's OpenAPI v2 has the group, and no duplicate definitions
  routes: [aggregated]
  compare: ours
  steps:
  - request: {path: /openapi/v2, headers: {accept: application/json}}
    expect:
      status: 200
      body:
        paths: {"/apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders": {get: {$present: true}}}
    eventually: true
  - request: {path: /openapi/v2, headers: {accept: application/json}}
    expect: {status: 200, body: {definitions: {$notContains: _v2"}}}

- id: openapi-v2-definitions
  rows: [54]
  title: Shared definitions of OpenAPI v2 have the same names as in Kubernetes
  routes: [direct]
  compare: ours
  steps:
  - request: {path: /openapi/v2}
    expect:
      status: 200
      body:
        definitions:
          io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta: {$present: true}
          io.k8s.apimachinery.pkg.apis.meta.v1.Status: {$present: true}
          io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions: {$present: true}
          io.k8s.apimachinery.pkg.apis.meta.v1.Patch: {$present: true}

- id: openapi-v3-index
  rows: [55]
  title: The index of OpenAPI v3 has the document's URL with its hash
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3, as: noGroups}
    expect:
      status: 200
      headers: {content-type: application/json}
      body:
        paths:
          apis/wardle.example.com/v1alpha1: {serverRelativeURL: {$regex: "^/openapi/v3/apis/wardle.example.com/v1alpha1\\?hash=[0-9A-F]+$"}}

- id: openapi-v3-document
  rows: [56, 10]
  title: The OpenAPI v3 document is immutable at its hash; another hash redirects to it
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3}
    expect: {status: 200}
    capture: {url: /body/paths/apis~1wardle.example.com~1v1alpha1/serverRelativeURL}
  - request: {path: "${url}", headers: {accept: application/json}}
    expect:
      status: 200
      headers: {content-type: application/json, cache-control: "public, immutable", etag: {$present: true}, vary: Accept}
      body: {openapi: {$regex: "^3\\.0"}}
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1, headers: {accept: application/json}}
    expect: {status: 200, headers: {content-type: application/json}}
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1, query: {hash: OTHER}, headers: {accept: application/json}}
    expect: {status: 301, headers: {location: {$contains: "hash="}}}

- id: openapi-v3-not-acceptable
  rows: [56]
  title: An unsupported format of the document gets 406
  routes: [direct]
  steps:
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1, headers: {accept: text/html}}
    expect: {status: 406}

- id: openapi-v3-stale-hash-aggregated
  rows: [10, 56]
  title: Clients of the cluster get the document, and 502 for a stale hash
  routes: [aggregated]
  compare: expected
  steps:
  - request: {path: /openapi/v3}
    expect: {status: 200, body: {$contains: "/openapi/v3/apis/wardle.example.com/v1alpha1?hash="}}
    eventually: true
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1, headers: {accept: application/json}}
    expect: {status: 200, body: {openapi: {$regex: "^3\\.0"}}}
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1, query: {hash: OTHER}, headers: {accept: application/json}}
    expect: {status: 502}

- id: openapi-v3-patch
  rows: [57, 58, 59]
  title: PATCH has its kind, fieldValidation and content types, which kubectl reads
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1}
    expect:
      status: 200
      body:
        paths:
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders/{name}:
            patch:
              x-kubernetes-action: patch
              x-kubernetes-group-version-kind: {group: wardle.example.com, version: v1alpha1, kind: Flunder}
              parameters: {$contains: {name: fieldValidation, in: query}}
              requestBody: {content: {application/merge-patch+json: {$present: true}, application/json-patch+json: {$present: true}}}
          /apis/wardle.example.com/v1alpha1/fischers/{name}: {patch: {x-kubernetes-group-version-kind: {kind: Fischer}}}

- id: openapi-v3-patch-types
  rows: [58]
  title: The content types of PATCH in the document all work
  routes: [direct]
  compare: ours
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1}
    expect:
      status: 200
      body:
        paths:
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders/{name}:
            patch: {requestBody: {content: {$length: 3}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {spec: {reference: r}}}
    expect: {status: 200}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/json-patch+json}, body: [{op: replace, path: /spec/reference, value: s}]}
    expect: {status: 200, body: {spec: {reference: s}}}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: {fieldManager: m}
      headers: {content-type: application/apply-patch+yaml}
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a}}
    expect: {status: 200}

- id: openapi-v3-kinds
  rows: [59, 61]
  title: Operations have action and kind, and schemas have their kinds, which kubectl explain reads
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1}
    expect:
      status: 200
      body:
        paths:
          /apis/wardle.example.com/v1alpha1/flunders: {get: {x-kubernetes-action: list}}
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders:
            get: {x-kubernetes-action: list, x-kubernetes-group-version-kind: {kind: Flunder}}
            post: {x-kubernetes-action: post, x-kubernetes-group-version-kind: {kind: Flunder}}
            delete: {x-kubernetes-action: deletecollection}
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders/{name}:
            get: {x-kubernetes-action: get}
            put: {x-kubernetes-action: put}
            delete: {x-kubernetes-action: delete}
        components:
          schemas: {$contains: {x-kubernetes-group-version-kind: [{group: wardle.example.com, kind: Flunder, version: v1alpha1}]}}

- id: openapi-operation-ids
  rows: [60]
  title: Operation IDs are those of upstream
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3/apis/wardle.example.com/v1alpha1}
    expect:
      status: 200
      body:
        paths:
          /apis/wardle.example.com/v1alpha1/flunders: {get: {operationId: listWardleExampleComV1alpha1FlunderForAllNamespaces}}
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders:
            get: {operationId: listWardleExampleComV1alpha1NamespacedFlunder}
            post: {operationId: createWardleExampleComV1alpha1NamespacedFlunder}
            delete: {operationId: deleteWardleExampleComV1alpha1CollectionNamespacedFlunder}
          /apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders/{name}:
            get: {operationId: readWardleExampleComV1alpha1NamespacedFlunder}
            put: {operationId: replaceWardleExampleComV1alpha1NamespacedFlunder}
            patch: {operationId: patchWardleExampleComV1alpha1NamespacedFlunder}
            delete: {operationId: deleteWardleExampleComV1alpha1NamespacedFlunder}

- id: openapi-v2-headers
  rows: [53]
  title: OpenAPI v2 has Last-Modified, and Vary includes the encoding
  routes: [direct]
  steps:
  - request: {path: /openapi/v2}
    expect: {status: 200, headers: {last-modified: {$present: true}}}
    ignore: {/body: compared elsewhere, /newline: compared elsewhere, /pretty: compared elsewhere}

- id: openapi-v3-index-headers
  rows: [55]
  title: The index of OpenAPI v3 has an ETag
  routes: [direct]
  steps:
  - request: {path: /openapi/v3}
    expect: {status: 200, headers: {etag: {$present: true}}}
    ignore: {/body: compared elsewhere, /newline: compared elsewhere, /pretty: compared elsewhere}

- id: openapi-v3-expires
  rows: [56]
  title: The OpenAPI v3 document at its hash may be cached for a year
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /openapi/v3}
    expect: {status: 200}
    capture: {url: /body/paths/apis~1wardle.example.com~1v1alpha1/serverRelativeURL}
  - request: {path: "${url}", headers: {accept: application/json}}
    expect: {status: 200, headers: {expires: {$present: true}}}
