- id: namespace-missing
  rows: [83]
  title: A create in a namespace that does not exist gets 404, and one in a new namespace works at once
  steps:
  - request: &create {method: POST, path: "${gv}/namespaces/${ns}-new/flunders", body: {metadata: {name: a}}}
    expect: {status: 404, body: {reason: NotFound, message: 'namespaces "${ns}-new" not found', details: {name: "${ns}-new", kind: namespaces}}}
  - request: {method: POST, path: /api/v1/namespaces, via: aggregated, body: {metadata: {name: "${ns}-new"}}}
    expect: {status: 201}
    compare: expected
  - request: *create
    expect: {status: 201}

- id: namespace-terminating
  rows: [83, 206, 207]
  title: A terminating namespace refuses creates, allows updates and deletes, and ends after its last object
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: held, finalizers: [example.com/wait]}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: free}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "/api/v1/namespaces/${ns}"}
    expect: {status: 200}
    compare: expected
  - request: {method: POST, path: "${flunders}", query: {dryRun: All}, body: {metadata: {name: late}}}
    expect: &terminating
      status: 403
      body:
        message: 'flunders.wardle.example.com "late" is forbidden: unable to create new content in namespace ${ns} because it is being terminated'
        details: {causes: [{reason: NamespaceTerminating, message: "namespace ${ns} is being terminated", field: metadata.namespace}]}
    ignore: &sniff {/headers/x-content-type-options: "every 403 of ours has it, Go's only those of the authorizer"}
    eventually: true
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: late}}}
    expect: *terminating
    ignore: *sniff
  - request: {path: "${flunders}"}
    expect: {body: {items: [{metadata: {name: held, deletionTimestamp: {$present: true}}}]}}
    eventually: true
  - request: {method: DELETE, path: "${flunders}/held"}
    expect: {status: 200}
  - request: {method: PATCH, path: "${flunders}/held", headers: {content-type: application/merge-patch+json}, body: {metadata: {finalizers: null}}}
    expect: {status: 200}
  - request: {path: "/api/v1/namespaces/${ns}"}
    expect: {status: 404}
    eventually: true
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: []}}
