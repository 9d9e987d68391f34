- id: watch-prefix-methods
  rows: [32, 36]
  title: The deprecated watch prefix allows no changes
  routes: [direct]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${gv}/watch/namespaces/${ns}/flunders/a"}
    expect: {status: 405}
  - request: {method: DELETE, path: "${gv}/watch/namespaces/${ns}/flunders"}
    expect: {status: 405}
  - request: {method: PUT, path: "${gv}/watch/namespaces/${ns}/flunders/a", body: {metadata: {name: a}}}
    expect: {status: 405}
  - request: {method: POST, path: "${gv}/watch/namespaces/${ns}/flunders", body: {metadata: {name: b}}}
    expect: {status: 405}
  - request: {path: "${flunders}"}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}

- id: watch-prefix-rights
  rows: [32, 110]
  title: The deprecated watch prefix requires permission to watch, and ignores names in selectors
  routes: [direct]
  steps:
  - request: {method: DELETE, path: "${gv}/watch/namespaces/${ns}/flunders/a", as: bob}
    expect: {status: 403, body: {message: {$contains: "cannot watch resource"}}}
  - watch: {name: w, path: "${gv}/watch/namespaces/${ns}/flunders", query: {fieldSelector: metadata.name=x}, as: oneName}
    expect: {status: 403}

- id: one-name-rights-odd
  rows: [32, 110]
  title: Permission for one name includes lists and watches that select only that name
  routes: [direct]
  steps:
  - request: {path: "${flunders}", query: {fieldSelector: metadata.name=x}, as: oneName}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name=x,metadata.name=y"}, as: oneName}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name!=x"}, as: oneName}
    expect: {status: 403}
  - request: {path: "${flunders}", rawQuery: "fieldSelector=metadata.name%3Dy&fieldSelector=metadata.name%3Dx", as: oneName}
    expect: {status: 403}
  - request: {path: "${flunders}", rawQuery: "fieldSelector=metadata.name%3Dx&limit=abc", as: oneName}
    expect: {status: 403}
  - request: {path: "${flunders}", rawQuery: "fieldSelector=metadata.name%3Dx&labelSelector=%25", as: oneName}
    expect: {status: 403}
  - request: {method: DELETE, path: "${flunders}", query: {fieldSelector: metadata.name=x}, as: oneName}
    expect: {status: 403, body: {message: {$contains: "flunders.wardle.example.com is forbidden"}}}

- id: names-that-are-none
  rows: [32]
  title: A name that cannot be a path segment is refused
  routes: [direct]
  steps:
  - request: {path: "${flunders}/.."}
    expect: {status: 400, body: {message: {$contains: "may not be '..'"}}}
  - request: {path: "${flunders}/%2e"}
    expect: {status: 400, body: {message: {$contains: "may not be '.'"}}}
  - request: {path: "${flunders}/a%25b"}
    expect: {status: 400, body: {message: {$contains: "may not contain '%'"}}}
  - request: {method: DELETE, path: "${flunders}/.."}
    expect: {status: 400}
  - request: {path: "${flunders}/a%20b"}
    expect: {status: 404}

- id: paths-below-subresources
  rows: [32, 110]
  title: A path below a subresource is authorised as the subresource, and gets 404
  routes: [direct]
  steps:
  - request: {path: "${flunders}/a/b/c", as: bob}
    expect: {status: 403, body: {message: {$contains: 'resource "flunders/b" in'}}}
  - request: {path: "${flunders}/a/status/c"}
    expect: {status: 404}

- id: paths-with-double-slashes
  rows: [32, 33]
  title: Empty path segments do not bypass the authorisation of a namespace
  routes: [direct]
  steps:
  - request: {path: "${gv}/namespaces/${ns}//flunders", as: bob}
    expect: {status: 403}
  - request: {path: "${gv}/namespaces//flunders", as: bob}
    expect: {status: 403, body: {message: {$contains: at the cluster scope}}}
  - request: {path: "${gv}/namespaces/${ns}%2Fflunders", as: bob}
    expect: {status: 403}
  - request: {path: "${gv}/watch/namespaces/${ns}/flunders", as: bob}
    expect: {status: 403, body: {message: {$contains: "cannot watch resource"}}}

- id: paths-of-health-exactly
  rows: [33]
  title: Health checks and metrics are served at their exact paths only
  routes: [direct]
  steps:
  - request: {path: /healthz/}
    expect: {status: 404}
    ignore: {/body/paths: they are those of the server}
  - request: {path: /metrics/}
    expect: {status: 404}
    ignore: {/body/paths: they are those of the server}
  - request: {path: /livez/nothing}
    expect: {status: 404}
    ignore: {/body/paths: they are those of the server}

- id: paths-unknown-posted-to
  rows: [33]
  title: An unknown path gets 404 for every method
  routes: [direct]
  steps:
  - request: {method: POST, path: /nothing}
    expect: {status: 404}
    ignore: {/body/paths: they are those of the server}
  - request: {method: PUT, path: /apis/nothing.example.com}
    expect: {status: 404}
    ignore: {/body/paths: they are those of the server}
  - request: {path: /apis/wardle.example.com/v9}
    expect: {status: 404, body: {kind: Status}}

- id: json-patch-copies
  rows: [31]
  title: The copies in a JSON patch may add at most 3 MiB
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, annotations: {a: "${long}"}}}}
    expect: {status: 201}
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: application/json-patch+json}
      body:
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/b}
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/c}
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/d}
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/e}
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/f}
      - {op: copy, from: /metadata/annotations, path: /metadata/annotations/g}
    expect: {status: 422, body: {message: {$contains: the server rejected our request due to an error in our request}}}
    ignore: {/body/message: ours says which operation failed and why}

- id: update-without-a-name
  rows: [108]
  title: An update without a name, or that removes it, gets 400
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {app: one}}}}
    expect: {status: 201}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {labels: {app: two}}}}
    expect: {status: 400, body: {reason: BadRequest, message: {$contains: name must be provided}}}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: {name: null}}}
    expect: {status: 400}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/merge-patch+json}, body: {metadata: null}}
    expect: {status: 400}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/json-patch+json}, body: [{op: remove, path: /metadata}]}
    expect: {status: 400}
  - request: {path: "${flunders}/a"}
    expect: {status: 200, body: {metadata: {labels: {app: one}}}}
