# kube-controller-manager acts at its own pace, so these cases hold both servers to the expectation only.
- id: gc-background
  rows: [200, 203]
  title: The garbage collector deletes dependents in both directions, and only when their owner is gone
  routes: [aggregated]
  compare: expected
  steps:
  - &owner
    request: {method: POST, path: "${flunders}", body: {metadata: {name: owner}}}
    capture: {uid: /body/metadata/uid}
  - request:
      method: POST
      path: "/api/v1/namespaces/${ns}/configmaps"
      body: {metadata: {name: child, ownerReferences: [&flunder {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, name: owner, uid: "${uid}"}]}}
    capture: {child: /body/metadata/uid}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: grandchild, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: child, uid: "${child}"}]}}}
    expect: {status: 201}
  # The collector knows the kind as soon as it deletes a dependent of an owner that has the name but not the UID.
  - &stray
    request:
      method: POST
      path: "${flunders}"
      body: {metadata: {name: stray, ownerReferences: [{apiVersion: wardle.example.com/v1alpha1, kind: Flunder, name: owner, uid: "${ns}"}]}}
    expect: {status: 201}
  - &collected {request: {path: "${flunders}/stray"}, expect: {status: 404}, eventually: true}
  - {request: {path: "${flunders}/grandchild"}, expect: {status: 200}}
  - {request: {method: DELETE, path: "${flunders}/owner"}, expect: {status: 200}}
  - {request: {path: "${flunders}/grandchild"}, expect: {status: 404}, eventually: true}

- id: gc-foreground
  rows: [197, 201, 202]
  title: An owner that is deleted in the foreground stays until the dependent that blocks it is gone
  routes: [aggregated]
  compare: expected
  steps:
  - *owner
  - request:
      method: POST
      path: "${flunders}"
      body:
        metadata:
          name: child
          finalizers: [example.com/wait]
          ownerReferences: [{apiVersion: wardle.example.com/v1alpha1, kind: Flunder, name: owner, uid: "${uid}", blockOwnerDeletion: true}]
    expect: {status: 201}
  - *stray
  - *collected
  - request: {method: DELETE, path: "${flunders}/owner", body: {propagationPolicy: Foreground}}
    expect: &waits {status: 200, body: {metadata: {finalizers: [foregroundDeletion]}}}
  - {request: {path: "${flunders}/child"}, expect: {body: {metadata: {deletionTimestamp: {$present: true}}}}, eventually: true}
  - {request: {path: "${flunders}/owner"}, expect: *waits}
  - request: {method: PATCH, path: "${flunders}/child", headers: &merge {content-type: application/merge-patch+json}, body: {metadata: {finalizers: null}}}
    expect: {status: 200}
  - &gone {request: {path: "${flunders}/owner"}, expect: {status: 404}, eventually: true}

- id: gc-orphan
  rows: [179, 197, 200, 201]
  title: The dependent of an owner that is deleted with Orphan stays, without its owner reference
  routes: [aggregated]
  compare: expected
  steps:
  - *owner
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: child, ownerReferences: [*flunder]}}}
    expect: {status: 201}
  - *stray
  - *collected
  - request: {method: DELETE, path: "${flunders}/owner", body: {propagationPolicy: Orphan}}
    expect: {status: 200, body: {metadata: {finalizers: [orphan]}}}
  - *gone
  - request: {path: "${flunders}/child"}
    expect: {status: 200, body: {metadata: {ownerReferences: {$absent: true}}}}

- id: quota-is-counted
  rows: [203, 209]
  title: The quota controller counts the objects when the quota changes, and when one is deleted
  routes: [aggregated]
  compare: expected
  variables: {count: count/flunders.wardle.example.com}
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
  - request: {method: POST, path: "/api/v1/namespaces/${ns}/resourcequotas", body: {metadata: {name: q}, spec: {hard: {"${count}": "10"}}}}
    expect: {status: 201}
  # The controller may discover the kind after it has seen the quota.
  - request: {method: PATCH, path: &quota "/api/v1/namespaces/${ns}/resourcequotas/q", headers: *merge, body: {spec: {hard: {"${count}": "${try+10}"}}}}
    expect: {body: {status: {used: {"${count}": "3"}}}}
    eventually: true
  - {request: {method: DELETE, path: "${flunders}/a001"}, expect: {status: 200}}
  - {request: {path: *quota}, expect: {body: {status: {used: {"${count}": "2"}}}}, eventually: true}

- id: namespace-names-what-remains
  rows: [206]
  title: A namespace that is being deleted names the finalizers that hold it
  routes: [aggregated]
  compare: expected
  steps:
  - request:
      method: POST
      path: "${gadgets}"
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, finalizers: [example.com/wait]}, spec: {owner: o}}
    expect: {status: 201}
  - {request: {method: DELETE, path: "/api/v1/namespaces/${ns}"}, expect: {status: 200}}
  - request: {path: "/api/v1/namespaces/${ns}"}
    expect: {body: {status: {conditions: {$contains: {type: NamespaceFinalizersRemaining, status: "True", message: {$contains: example.com/wait}}}}}}
    eventually: true
  - {request: {method: PATCH, path: "${gadgets}/a", headers: *merge, body: {metadata: {finalizers: null}}}, expect: {status: 200}}
