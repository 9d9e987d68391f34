- id: kubectl-names
  rows: [220]
  title: kubectl finds the kind by plural, singular, group and version
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - kubectl: {args: [get, flunders, -n, "${ns}", -o, name]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [get, flunder/a, -n, "${ns}", -o, name]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [get, flunders.v1alpha1.wardle.example.com, a, -n, "${ns}", -o, name]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [get, flunders.wardle.example.com, b, -n, "${ns}"]}
    expect: {exit: 1, stderr: {$contains: 'Error from server (NotFound): flunders.wardle.example.com "b" not found'}}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}

- id: kubectl-api-resources
  rows: [36, 48, 220]
  title: kubectl lists the resources of the group
  routes: [aggregated]
  steps:
  - kubectl: {args: [api-resources, --api-group=wardle.example.com, -o, name, --sort-by=name]}
    expect: {exit: 0, stdout: "fischers.wardle.example.com\nflunders.wardle.example.com\n"}

- id: kubectl-get
  rows: [215, 216, 217, 218]
  title: kubectl get prints tables with namespaces and labels, and reports missing objects
  routes: [aggregated]
  compare: expected
  steps:
  - kubectl: {args: [get, flunders, -n, "${ns}"]}
    expect: {exit: 0, stdout: "", stderr: {$contains: "No resources found in ${ns} namespace."}}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}}}
    expect: {status: 201}
  - kubectl: {args: [get, flunders, -n, "${ns}", --show-labels]}
    expect: {exit: 0, stdout: {$regex: "^NAME +(AGE|CREATED AT) +LABELS\na +[0-9TZ:s-]+ +app=x\n$"}}
  - kubectl: {args: [get, flunders, -A, -l, app=x, --field-selector, "metadata.namespace=${ns}"]}
    expect: {exit: 0, stdout: {$regex: "^NAMESPACE +NAME +(AGE|CREATED AT)\n${ns} +a +"}}
  - kubectl: {args: [get, flunders, -n, "${ns}", -L, app, --sort-by=.metadata.name, --no-headers]}
    expect: {exit: 0, stdout: {$regex: "^a +[0-9TZ:s-]+ +x\n$"}}

- id: kubectl-chunks
  rows: [227]
  title: kubectl get follows pages
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 5
    expect: {status: 201}
  - kubectl: {args: [get, flunders, -n, "${ns}", --chunk-size=2, -o, name]}
    expect: {exit: 0, stdout: {$contains: "flunder.wardle.example.com/a005"}}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}

- id: kubectl-create-strict
  rows: [57, 210]
  title: kubectl create refuses unknown fields
  routes: [aggregated]
  steps:
  - kubectl:
      args: [create, -n, "${ns}", -f, "-"]
      input: '{"apiVersion":"wardle.example.com/v1alpha1","kind":"Flunder","metadata":{"name":"a"},"spec":{"nothing":1}}'
    expect: {exit: 1, stderr: {$contains: 'strict decoding error: unknown field "spec.nothing"'}}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}

- id: kubectl-apply
  rows: [221, 222, 58]
  title: kubectl apply creates, changes, and reports "unchanged"; kubectl diff agrees
  routes: [aggregated]
  steps:
  - kubectl: &apply
      args: [apply, -n, "${ns}", -f, "-"]
      input: '{"apiVersion":"wardle.example.com/v1alpha1","kind":"Flunder","metadata":{"name":"a"},"spec":{"reference":"r"}}'
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a created\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: *apply
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a unchanged\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl:
      args: [apply, -n, "${ns}", -f, "-"]
      input: '{"apiVersion":"wardle.example.com/v1alpha1","kind":"Flunder","metadata":{"name":"a"},"spec":{"reference":"s"}}'
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a configured\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - request: {path: "${flunders}/a"}
    expect: {body: {spec: {reference: s}}}
    ignore: {/body/metadata/annotations: what kubectl applied is compared by its effect}
  - kubectl:
      args: [diff, -n, "${ns}", -f, "-"]
      input: '{"apiVersion":"wardle.example.com/v1alpha1","kind":"Flunder","metadata":{"name":"a"},"spec":{"reference":"s"}}'
    expect: {exit: 0, stdout: ""}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}

- id: kubectl-edit
  rows: [223]
  title: kubectl edit changes the object
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: before}}}
    expect: {status: 201}
  - kubectl: {args: [edit, flunder, a, -n, "${ns}"], editor: "sed -i s/before/after/"}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a edited\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - request: {path: "${flunders}/a"}
    expect: {body: {spec: {reference: after}}}

- id: kubectl-wait
  rows: [224]
  title: kubectl wait sees a field, and a deletion
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - kubectl: {args: [wait, "--for=jsonpath={.spec.reference}=r", flunders.v1alpha1.wardle.example.com/a, -n, "${ns}", --timeout=10s]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a condition met\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [delete, flunder, a, -n, "${ns}", --timeout=10s]}
    expect: {exit: 0, stdout: {$contains: 'flunder.wardle.example.com "a" deleted'}}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}

- id: kubectl-describe
  rows: [225]
  title: kubectl describe prints the object
  routes: [aggregated]
  compare: expected
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: x}}, spec: {reference: r}}}
    expect: {status: 201}
  - kubectl: {args: [describe, flunder, a, -n, "${ns}"]}
    expect: {exit: 0, stdout: {$regex: "(?s)^Name: +a\nNamespace: +${ns}\nLabels: +app=x.*Reference: +r.*Events: +<none>"}}

- id: kubectl-label
  rows: [226]
  title: kubectl label, annotate and patch change the object
  routes: [aggregated]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: r}}}
    expect: {status: 201}
  - kubectl: {args: [label, flunder, a, app=x, -n, "${ns}"]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a labeled\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [annotate, flunder, a, note=text, -n, "${ns}"]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a annotated\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - kubectl: {args: [patch, flunders.v1alpha1.wardle.example.com, a, --type=merge, -p, '{"spec":{"reference":"s"}}', -n, "${ns}"]}
    expect: {exit: 0, stdout: "flunder.wardle.example.com/a patched\n"}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
  - request: {path: "${flunders}/a"}
    expect: {body: {metadata: {labels: {app: x}, annotations: {note: text}}, spec: {reference: s}}}

- id: kubectl-explain
  rows: [59, 61]
  title: kubectl explain shows the kind and its fields
  routes: [aggregated]
  compare: expected
  steps:
  - kubectl: {args: [explain, flunders.spec, --api-version=wardle.example.com/v1alpha1]}
    expect: {exit: 0, stdout: {$regex: "(?s)^GROUP: +wardle.example.com\nKIND: +Flunder\nVERSION: +v1alpha1.*reference\t<string>"}}
  - kubectl: {args: [explain, fischers.metadata.labels]}
    expect: {exit: 0, stdout: {$contains: "map[string]string"}}

- id: kubectl-raw
  rows: [228]
  title: kubectl get --raw prints the response
  routes: [aggregated]
  steps:
  - kubectl: {args: [get, --raw, "${flunders}/a"]}
    expect: {exit: 1, stderr: {$contains: "Error from server (NotFound)"}}
    ignore: {/stderr: "it tells that the sample's version is deprecated"}
