- id: discovery-resources
  rows: [36, 4, 39]
  title: A group-version lists its resources with sorted verbs, names and hashes
  steps:
  - request: {path: "${gv}"}
    expect:
      status: 200
      headers: {content-type: application/json}
      body:
        kind: APIResourceList
        apiVersion: v1
        groupVersion: wardle.example.com/v1alpha1
        resources:
        - name: fischers
          singularName: fischer
          namespaced: false
          kind: Fischer
          verbs: [create, delete, deletecollection, get, list, patch, update, watch]
          storageVersionHash: {$regex: "^[A-Za-z0-9+/]{11}=$"}
          shortNames: {$absent: true}
        - name: flunders
          singularName: flunder
          namespaced: true
          kind: Flunder
          verbs: [create, delete, deletecollection, get, list, patch, update, watch]

- id: discovery-verbs-work
  rows: [37]
  title: Every verb that is advertised works
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}/a002"}
    expect: {status: 200}
  - request: {path: "${flunders}"}
    expect: {status: 200}
  - request: {method: PUT, path: "${flunders}/a002", body: {metadata: {name: a002, resourceVersion: "${rv}"}, spec: {reference: r}}}
    expect: {status: 200}
  - request: {method: PATCH, path: "${flunders}/a002", headers: {content-type: application/merge-patch+json}, body: {metadata: {labels: {app: x}}}}
    expect: {status: 200}
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/a002"}
    expect: {status: 200, body: {kind: Status, status: Success, details: {name: a002, group: wardle.example.com, kind: flunders, uid: {$present: true}}}}
  - request: {method: DELETE, path: "${flunders}"}
    expect: {status: 200}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: []}}

- id: discovery-deletecollection-answer
  rows: [37, 204]
  title: A deletion of a collection returns the list of deleted objects
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}"}
    expect: {status: 200, body: {kind: FlunderList, items: {$length: 2}}}

- id: discovery-group
  rows: [40, 16]
  title: A group lists its versions, the most stable first
  routes: [direct]
  steps:
  - request: {path: /apis/wardle.example.com}
    expect:
      status: 200
      headers: {content-type: application/json}
      body:
        kind: APIGroup
        apiVersion: v1
        name: wardle.example.com
        versions: {$contains: {groupVersion: wardle.example.com/v1alpha1, version: v1alpha1}}
        preferredVersion: {groupVersion: wardle.example.com/v1beta1, version: v1beta1}

- id: discovery-groups
  rows: [41]
  title: The list of groups is served, and there is no legacy API
  routes: [direct]
  steps:
  - request: {path: /apis}
    expect:
      status: 200
      headers: {content-type: application/json}
      body: {kind: APIGroupList, groups: {$contains: {name: wardle.example.com, versions: {$present: true}, preferredVersion: {$present: true}}}}
  - request: {path: /api}
    expect: {status: 404}
    ignore: {/body: "it lists the paths of the server"}

- id: discovery-negotiation
  rows: [42]
  title: Discovery can be YAML, and is JSON for clients that prefer protobuf
  routes: [direct]
  steps:
  - request: {path: "${gv}", headers: {accept: application/yaml}}
    expect: {status: 200, headers: {content-type: application/yaml}, body: {kind: APIResourceList}}
  - request: {path: "${gv}", headers: {accept: "application/json, */*"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: discovery-negotiation-protobuf
  rows: [42]
  title: Discovery falls back from protobuf to JSON
  compare: ours
  steps:
  - request: {path: "${gv}", headers: {accept: "application/vnd.kubernetes.protobuf,*/*"}}
    expect: {status: 200, headers: {content-type: application/json}, body: {kind: APIResourceList}}
  - request: {path: "${gv}", headers: {accept: "application/vnd.kubernetes.protobuf,application/json"}}
    expect: {status: 200, headers: {content-type: application/json}}

- id: discovery-none-match
  rows: [43]
  title: Legacy discovery ignores If-None-Match
  steps:
  - request: {path: "${gv}", headers: {if-none-match: '"x"'}}
    expect: {status: 200, body: {kind: APIResourceList}}

- id: discovery-no-groups
  rows: [44, 7, 67, 72]
  title: A caller without groups may read discovery and OpenAPI
  routes: [direct]
  steps:
  - request: {path: "${gv}", as: noGroups}
    expect: {status: 200}
  - request: {path: /apis, as: noGroups}
    expect: {status: 200}
    ignore: {/body: compared elsewhere, /headers: compared elsewhere}
  - request: {path: /openapi/v3, as: noGroups}
    expect: {status: 200}
    ignore: {/body: compared elsewhere, /headers: compared elsewhere}
  - request: {path: /openapi/v2, as: noGroups}
    expect: {status: 200}
    ignore: {/body: compared elsewhere, /headers: compared elsewhere}
  - request: {path: "${flunders}", as: noGroups}
    expect: {status: 403}

- id: discovery-trailing-slash
  rows: [6, 36]
  title: A path with a final slash is the same path
  steps:
  - request: {path: "${gv}/"}
    expect: {status: 200, body: {kind: APIResourceList}}

- id: discovery-unknown-version
  rows: [33]
  title: A version that is not served gets 404
  routes: [direct]
  steps:
  - request: {path: /apis/wardle.example.com/v9}
    expect: {status: 404}
    ignore: {/body: "it lists the paths of the server"}
  - request: {path: /apis/wardle.example.com/v9/flunders}
    expect: {status: 404}
    ignore: {/body: "it lists the paths of the server"}
