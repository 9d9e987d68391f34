- id: delete-at-once
  rows: [176, 194, 198]
  title: A deletion ignores a grace period, and returns a Status with the UID; the next one gets 404
  steps:
  - &create
    request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion, uid: /body/metadata/uid}
  - request: &delete
      method: DELETE
      path: "${flunders}/a"
      body: {kind: DeleteOptions, apiVersion: meta.k8s.io/v1, gracePeriodSeconds: 30, preconditions: {uid: "${uid}", resourceVersion: "${rv}"}}
    expect: {status: 200, body: {kind: Status, status: Success, details: {name: a, group: wardle.example.com, kind: flunders, uid: "${uid}"}}}
  - request: *delete
    expect: {status: 404}

- id: delete-options
  rows: [193]
  title: DeleteOptions come from the body, or else from the query, and must not contradict each other
  steps:
  - *create
  - request: {method: DELETE, path: "${flunders}/a", query: {dryRun: All, propagationPolicy: Foreground}}
    expect: {status: 200, body: {metadata: {finalizers: [foregroundDeletion]}}}
  - request: {method: DELETE, path: "${flunders}/a", query: {dryRun: All, orphanDependents: "true"}}
    expect: {status: 200, body: {metadata: {finalizers: [orphan]}}}
  - request: {method: DELETE, path: "${flunders}/a", body: {orphanDependents: true, propagationPolicy: Orphan}}
    expect: {status: 422, body: {details: {kind: DeleteOptions}, message: {$contains: cannot be both set}}}
  - request: {method: DELETE, path: "${flunders}/a", body: {propagationPolicy: Sideways}}
    expect: {status: 422, body: {details: {causes: [{reason: FieldValueNotSupported}]}}}
  - request: {method: DELETE, path: "${flunders}/a", body: "{"}
    expect: {status: 400}
    ignore: {/body/message: each decoder has its own words}
  - request: {method: DELETE, path: "${flunders}/a", query: {propagationPolicy: Foreground}, body: {gracePeriodSeconds: 0}}
    expect: {status: 200, body: {kind: Status}}

- id: delete-pending
  rows: [196]
  title: A deletion with finalizers marks the object once
  steps:
  - &held
    request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/wait]}}}
    capture: {rv: /body/metadata/resourceVersion}
  - &watch
    watch: {name: w, path: "${flunders}", query: {watch: "true", resourceVersion: "${rv}"}}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200, body: {kind: Flunder, metadata: {deletionTimestamp: {$present: true}, deletionGracePeriodSeconds: 0}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}"}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: &merge {content-type: application/merge-patch+json}, body: {metadata: {finalizers: null}}}
  - events: {of: w, expect: [{type: MODIFIED}, {type: DELETED}]}

- id: delete-accepted
  rows: [196]
  title: A deletion with orphanDependents=false gets 202 while the object exists
  steps:
  - *held
  - request: {method: DELETE, path: "${flunders}/a", body: {orphanDependents: false}}
    expect: {status: 202, body: {kind: Flunder}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
  - request: {method: DELETE, path: "${flunders}/b", body: {orphanDependents: false}}
    expect: {status: 200, body: {kind: Status}}

- id: delete-propagation
  rows: [176, 197]
  title: A policy replaces the finalizer of another; without a policy, the finalizers decide
  # Dry runs, so that the garbage collector does not remove the finalizers meanwhile.
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [orphan]}}}
  - request: {method: DELETE, path: "${flunders}/a", body: {dryRun: [All]}}
    expect: {status: 200, body: {metadata: {finalizers: [orphan], deletionTimestamp: {$present: true}}}}
  - request: {method: DELETE, path: "${flunders}/a", body: {dryRun: [All], propagationPolicy: Foreground}}
    expect: {status: 200, body: {metadata: {finalizers: [foregroundDeletion], deletionTimestamp: {$present: true}}}}
  - request: {method: DELETE, path: "${flunders}/a", body: {propagationPolicy: Background}}
    expect: {status: 200, body: {kind: Status}}

- id: delete-dry-run
  rows: [199]
  title: A dry run of a deletion returns what would happen, and sends no event
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
  - *held
  - *watch
  - request: {method: DELETE, path: "${flunders}/a", query: {dryRun: All}}
    expect: {status: 200, body: {metadata: {deletionTimestamp: {$present: true}}}}
  - request: {method: DELETE, path: "${flunders}/b", query: {dryRun: All}}
    expect: {status: 200, body: {kind: Status}}
  - request: {method: DELETE, path: "${flunders}", query: {dryRun: All}}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: c}}}
  - events: {of: w, expect: [{type: ADDED, object: {metadata: {name: c}}}]}

- id: deletecollection-options
  rows: [204]
  title: A deletion of a collection checks its options, applies preconditions to each object, and stops at its limit
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
  - request: {method: DELETE, path: "${flunders}", query: {sendInitialEvents: "true"}}
    expect: {status: 422, body: {details: {kind: ListOptions}}}
  - request: {method: DELETE, path: "${flunders}", body: {preconditions: {uid: other}}}
    expect: {status: 409}
    ignore: {/body/message: it has the UID}
  - request: {method: DELETE, path: "${flunders}", query: {limit: "2"}}
    expect: {status: 200, body: {kind: FlunderList, items: {$length: 2}}}
  - request: {path: "${flunders}"}
    expect: {body: {items: [{metadata: {name: a003}}]}}

- id: kubectl-delete-all
  rows: [205]
  title: kubectl delete --all deletes each object and waits for it
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
  - kubectl: {args: [delete, flunders, --all, -n, "${ns}", -o, name]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a001\nflunder.wardle.example.com/a002\n"}
    compare: expected
  - request: {path: "${flunders}"}
    expect: {body: {items: []}}
