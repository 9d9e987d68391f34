- id: discovery-v2
  rows: [45, 46, 49]
  title: Aggregated discovery lists every resource with scope, kind and verbs
  oracleDisagrees: k8s.io/apiserver/pkg/endpoints/discovery.go (responseKind has an empty group and version where they are those of the group-version)
  routes: [direct]
  steps:
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList}}
    expect:
      status: 200
      headers: {content-type: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList}
      body:
        kind: APIGroupDiscoveryList
        apiVersion: apidiscovery.k8s.io/v2
        metadata: {}
        items:
          $contains:
            metadata: {name: wardle.example.com}
            versions:
              $contains:
                version: v1alpha1
                freshness: Current
                resources:
                - resource: fischers
                  responseKind: {group: wardle.example.com, version: v1alpha1, kind: Fischer}
                  scope: Cluster
                  singularResource: fischer
                  verbs: [create, delete, deletecollection, get, list, patch, update, watch]
                - resource: flunders
                  responseKind: {group: wardle.example.com, version: v1alpha1, kind: Flunder}
                  scope: Namespaced
                  singularResource: flunder
                  verbs: [create, delete, deletecollection, get, list, patch, update, watch]

- id: discovery-etag
  rows: [47]
  title: Aggregated discovery has an ETag, and returns 304 for it
  routes: [direct]
  steps:
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList}}
    expect: {status: 200, headers: {etag: {$regex: '^"[0-9A-F]{128}"$'}, vary: Accept, cache-control: public}}
    ignore: {/body: compared elsewhere}
    capture: {etag: /headers/etag}
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList, if-none-match: "${etag}"}}
    expect: {status: 304, body: ""}
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList, if-none-match: '"other"'}}
    expect: {status: 200, headers: {etag: "${etag}"}}
    ignore: {/body: compared elsewhere}

- id: discovery-accept-chain
  rows: [48]
  title: The first supported form of discovery in the Accept header is served
  routes: [direct]
  steps:
  - request:
      path: /apis
      headers: {accept: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json"}
    expect: {status: 200, body: {kind: APIGroupDiscoveryList, apiVersion: apidiscovery.k8s.io/v2}}
    ignore: {/body: compared elsewhere}
  - request:
      path: /apis
      headers: {accept: "application/json;g=apidiscovery.k8s.io;v=v9;as=APIGroupDiscoveryList,application/json"}
    expect: {status: 200, headers: {content-type: application/json}, body: {kind: APIGroupList}}
    ignore: {/body/groups: compared elsewhere}
  - request:
      path: /apis
      headers: {accept: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer,application/json"}
    expect: {status: 200, body: {kind: APIGroupDiscoveryList}}
    ignore: {/body: compared elsewhere}

- id: discovery-through-the-aggregator
  rows: [45, 49, 5]
  title: The cluster's discovery shows the group-version as current and complete
  routes: [aggregated]
  steps:
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList}}
    expect:
      status: 200
      body:
        items:
          $contains:
            metadata: {name: wardle.example.com}
            versions: {$contains: {version: v1alpha1, freshness: Current, resources: [{resource: fischers}, {resource: flunders}]}}
    eventually: true
    compare: expected

- id: group-through-the-aggregator
  rows: [5]
  title: The group at kube-apiserver is served by the aggregator
  routes: [aggregated]
  steps:
  - request: {path: /apis/wardle.example.com}
    expect: {status: 200, body: {kind: APIGroup, apiVersion: v1, name: wardle.example.com}}

- id: discovery-v2-bytes
  rows: [45, 47]
  title: Aggregated discovery ends with a newline, and a 304 names no content type
  routes: [direct]
  steps:
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList}}
    expect: {status: 200, newline: true}
    ignore: {/body: compared elsewhere}
    capture: {etag: /headers/etag}
  - request: {path: /apis, headers: {accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList, if-none-match: "${etag}"}}
    expect: {status: 304, headers: {content-type: {$absent: true}}}
