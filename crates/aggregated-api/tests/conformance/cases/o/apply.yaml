- id: apply-creates-and-changes
  rows: [178, 183, 184, 185, 187]
  title: An apply in YAML or JSON creates with 201, changes with 200, and removes what its manager has left out
  steps:
  - request:
      method: PATCH
      path: "${v1beta1Flunders}/a"
      query: &one {fieldManager: one}
      headers: &apply {content-type: application/apply-patch+yaml}
      body: |
        apiVersion: wardle.example.com/v1beta1
        kind: Flunder
        metadata: {name: a, labels: {a: b, c: d}}
        spec: {flunderReference: r, referenceType: Flunder}
    expect:
      status: 201
      body:
        metadata:
          managedFields:
          - manager: one
            operation: Apply
            apiVersion: wardle.example.com/v1beta1
            time: {$present: true}
            fieldsType: FieldsV1
            fieldsV1: {"f:metadata": {"f:labels": {"f:a": {}, "f:c": {}}}, "f:spec": {"f:flunderReference": {}, "f:referenceType": {}}}
  - request: &again
      method: PATCH
      path: "${v1beta1Flunders}/a"
      query: {fieldManager: one, force: "false", fieldValidation: Strict}
      headers: *apply
      body: {apiVersion: wardle.example.com/v1beta1, kind: Flunder, metadata: {name: a, labels: {a: e}}, spec: {flunderReference: r, referenceType: Flunder}}
    expect: {status: 200, body: {metadata: {labels: {a: e, c: {$absent: true}}}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request: *again
    expect: {status: 200, body: {metadata: {resourceVersion: "${rv}"}}}
  - request: {path: "${v1beta1Flunders}/a", headers: {accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}}
    expect: {body: {metadata: {managedFields: {$length: 1}}}}

- id: apply-options
  rows: [184]
  title: An apply needs a field manager and a body in YAML, and only an apply can be forced
  steps:
  - request: {method: PATCH, path: "${flunders}/a", headers: *apply, body: &empty {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a}}}
    expect: {status: 422, body: {details: {kind: PatchOptions, causes: [{field: fieldManager, reason: FieldValueRequired}]}}}
  - request: {method: PATCH, path: "${flunders}/a", query: {force: "true"}, headers: &merge {content-type: application/merge-patch+json}, body: {}}
    expect: {status: 422, body: {details: {kind: PatchOptions, causes: [{field: force, reason: FieldValueForbidden}]}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *one, headers: *apply, body: "a: ["}
    expect: {status: 400}
    ignore: {/body/message: each decoder has its own words}
  - request: {method: PATCH, path: "${flunders}/a", query: {fieldManager: one, dryRun: All}, headers: *apply, body: *empty}
    expect: {status: 201}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}

- id: apply-conflicts
  rows: [106, 185]
  title: Managers share a field with the same value; another value conflicts, unless it is forced
  steps:
  - &labelled
    request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: &b {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, labels: {a: b}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: &two {fieldManager: two}
      headers: *apply
      body: &c {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, labels: {a: c}}}
    expect:
      status: 409
      body:
        reason: Conflict
        message: 'Apply failed with 1 conflict: conflict with "one": .metadata.labels.a'
        details: {causes: [{reason: FieldManagerConflict, message: 'conflict with "one"', field: .metadata.labels.a}]}
  - request: {method: PATCH, path: "${flunders}/a", query: *two, headers: *apply, body: *b}
    expect: {status: 200, body: {metadata: {managedFields: {$length: 2}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *one, headers: *apply, body: *empty}
    expect: {status: 200, body: {metadata: {labels: {a: b}, managedFields: [{manager: two}]}}}
  - request: {method: PATCH, path: "${flunders}/a", query: {fieldManager: one, force: "true"}, headers: *apply, body: *c}
    expect: {status: 200, body: {metadata: {labels: {a: c}, managedFields: [{manager: one}]}}}

- id: apply-refusals
  rows: [185]
  title: An apply has no managedFields, the version of the URL, and its UID and resourceVersion are preconditions
  steps:
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, uid: u}}
    expect: {status: 409, body: {message: {$contains: "uid mismatch: the provided object specified uid u, and no existing object was found"}}}
  - *labelled
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, managedFields: [{manager: m}]}}
    expect: {status: 400, body: {message: metadata.managedFields must be nil}}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: {apiVersion: wardle.example.com/v1beta1, kind: Flunder, metadata: {name: a}}
    expect: {status: 400}
    ignore: {/body/message: Go's says only that the type is invalid}
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, resourceVersion: "${rv+1000000}"}}
    expect: {status: 409, body: {reason: Conflict}}

- id: apply-unknown-field
  rows: [186]
  title: An apply with an unknown field gets 400
  oracleDisagrees: k8s.io/apimachinery/pkg/util/managedfields/internal/structuredmerge.go (the error has no type, so it is 500)
  steps:
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: *one
      headers: *apply
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a}, spec: {foo: x}}
    expect: {status: 400, body: {message: {$contains: ".spec.foo: field not declared in schema"}}}

- id: apply-by-schema
  rows: [176, 185, 187, 192, 230]
  title: Maps and finalizers are merged, other lists are replaced, and the status has its own manager
  routes: [aggregated]
  steps:
  - request:
      method: PATCH
      path: "${gadgets}/a"
      query: *one
      headers: *apply
      body:
        apiVersion: schema.example.com/v1
        kind: Gadget
        metadata: {name: a, finalizers: [example.com/one]}
        spec: {owner: o, env: {a: b}, parts: [{name: p}]}
        status: {phase: Mine}
    expect:
      status: 201
      body:
        metadata: {managedFields: [{fieldsV1: {"f:metadata": {"f:finalizers": {'v:"example.com/one"': {}}}, "f:status": {$absent: true}}}]}
        status: {$absent: true}
  - request:
      method: PATCH
      path: "${gadgets}/a"
      query: {fieldManager: two, force: "true"}
      headers: *apply
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a, finalizers: [example.com/two]}, spec: {env: {c: d}, parts: [{name: q}]}}
    expect: {status: 200, body: {metadata: {finalizers: {$length: 2}}, spec: {env: {a: b, c: d}, parts: [{name: q}]}}}
  - request:
      method: PATCH
      path: "${gadgets}/a/status"
      query: *two
      headers: *apply
      body: {apiVersion: schema.example.com/v1, kind: Gadget, metadata: {name: a}, spec: {owner: p}, status: {phase: Up}}
    expect:
      status: 200
      body:
        metadata: {managedFields: {$contains: {manager: two, subresource: status, fieldsV1: {"f:spec": {$absent: true}}}}}
        spec: {owner: o}
        status: {phase: Up}

- id: apply-owners-by-uid
  rows: [187]
  title: An item of a list with keys is named by its key
  steps:
  - request:
      method: PATCH
      path: "${flunders}/a"
      query: {fieldManager: one, dryRun: All}
      headers: *apply
      body: {apiVersion: wardle.example.com/v1alpha1, kind: Flunder, metadata: {name: a, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: o, uid: u}]}}
    expect: {status: 201, body: {metadata: {managedFields: [{fieldsV1: {"f:metadata": {"f:ownerReferences": {'k:{"uid":"u"}': {}}}}}]}}}

- id: updates-are-tracked
  rows: [106, 188]
  title: After an apply, other writes own what they change, under the field manager or the user agent
  steps:
  - *labelled
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: application/merge-patch+json, user-agent: tool/1.0 (linux)}
      body: {metadata: {annotations: {a: b}}}
    expect: {body: {metadata: {managedFields: {$contains: {manager: tool, operation: Update, fieldsV1: {"f:metadata": {"f:annotations": {".": {}, "f:a": {}}}}}}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *two, headers: *merge, body: {metadata: {labels: {a: c}}}}
    expect: {body: {metadata: {managedFields: {$contains: {manager: two, operation: Update}}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *one, headers: *apply, body: *b}
    expect: {status: 409, body: {details: {causes: [{message: 'conflict with "two" using wardle.example.com/v1alpha1'}]}}}

- id: ten-updaters
  rows: [188]
  title: The oldest of more than ten updaters are merged
  steps:
  - *labelled
  - request: {method: PATCH, path: "${flunders}/a", query: {fieldManager: "m${i}"}, headers: *merge, body: {metadata: {labels: {"l${i}": x}}}}
    expect: {status: 200}
    repeat: 12
  - request: {path: "${flunders}/a"}
    expect: {body: {metadata: {managedFields: {$allOf: [{$length: 11}, {$contains: {manager: ancient-changes}}]}}}}

- id: creates-are-not-tracked
  rows: [157, 188]
  title: An object that was never applied has no managedFields
  deviation: an object has no managedFields until it is first applied, which keeps leases small and creates fast
  steps:
  - request: {method: POST, path: "${flunders}", query: *one, body: *b}
    expect: &untracked {body: {metadata: {name: a, managedFields: {$absent: true}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *two, headers: *merge, body: *c}
    expect: *untracked

- id: managed-fields-reset
  rows: [189, 191]
  title: A write keeps, replaces or resets managedFields; after a reset, before-first-apply owns what is there
  steps:
  - *labelled
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}", labels: {a: b}}}}
    expect: &kept {status: 200, body: {metadata: {managedFields: [{manager: one}]}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {metadata: {managedFields: [{manager: bad, operation: Nothing}]}}}
    expect: *kept
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: application/json-patch+json}
      body: [{op: replace, path: /metadata/managedFields/0/manager, value: heir}]
    expect: {status: 200, body: {metadata: {managedFields: [{manager: heir}]}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {metadata: {managedFields: [{}]}}}
    expect: &reset {status: 200, body: {metadata: {managedFields: {$absent: true}}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *two, headers: *apply, body: *c}
    expect: {status: 409, body: {details: {causes: [{message: {$contains: before-first-apply}}]}}}
  - request: {method: PATCH, path: "${flunders}/a", query: *two, headers: *apply, body: *b}
    expect: {status: 200, body: {metadata: {managedFields: {$contains: {manager: before-first-apply, operation: Update}}}}}
    ignore: {"/body/metadata/managedFields/1/fieldsV1/f:spec": "an empty spec, which Go does not tell from a missing one"}
  - request: {method: PATCH, path: "${flunders}/a", headers: *merge, body: {metadata: {managedFields: []}}}
    expect: *reset

- id: kubectl-server-side
  rows: [184, 185, 190]
  title: kubectl moves an object from client-side to server-side apply without a conflict, and reports conflicts with others
  routes: [aggregated]
  compare: expected
  variables: {head: "apiVersion: wardle.example.com/v1beta1\nkind: Flunder\n"}
  steps:
  - kubectl: {args: [apply, -n, "${ns}", -f, "-"], input: "${head}metadata: {name: a, labels: {a: b, old: x}}"}
    expect: {exit: 0}
  - kubectl: {args: [apply, --server-side, -n, "${ns}", -f, "-"], input: "${head}metadata: {name: a, labels: {a: c, old: x}}"}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a serverside-applied\n"}
  - kubectl: {args: [apply, --server-side, -n, "${ns}", -f, "-"], input: "${head}metadata: {name: a, labels: {a: c}}"}
    expect: {exit: 0}
  - request: {path: "${flunders}/a"}
    expect:
      body:
        metadata:
          labels: {a: c, old: {$absent: true}}
          annotations: {kubectl.kubernetes.io/last-applied-configuration: {$contains: '"labels":{"a":"c"}'}}
  - kubectl: {args: [apply, --server-side, --field-manager=other, -n, "${ns}", -f, "-"], input: "${head}metadata: {name: a, labels: {a: d}}"}
    expect: {exit: 1, stderr: {$contains: 'conflict with "kubectl": .metadata.labels.a'}}
