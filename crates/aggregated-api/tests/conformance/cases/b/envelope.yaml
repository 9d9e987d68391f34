- id: no-credentials
  rows: [17, 70]
  title: A caller without a client certificate gets an HTTP error, not a TLS error
  routes: [direct]
  steps:
  - request: {path: /healthz, as: anonymous}
    expect: {status: 200, body: ok}
    ignore: {/headers/x-content-type-options: "a case of its own"}
  - request: {path: "${flunders}", as: anonymous}
    expect: {status: 403, body: {reason: Forbidden, message: {$contains: 'User "system:anonymous" cannot list'}}}
  - request: {path: "${flunders}", as: badToken}
    expect: {status: 401, body: {reason: Unauthorized}}

- id: headers-without-a-certificate
  rows: [7, 17, 65]
  title: Identity headers are ignored without the front proxy's certificate
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: anonymous, headers: {x-remote-user: admin, x-remote-group: "system:masters"}}
    expect: {status: 403, body: {message: {$contains: 'User "system:anonymous"'}}}

- id: timeout-before-authentication
  rows: [22, 26]
  title: An invalid timeout is refused before authentication
  routes: [direct]
  steps:
  - request: {path: "${flunders}", as: badToken, query: {timeout: foo}}
    expect: {status: 400, body: {reason: BadRequest, message: {$regex: "^invalid timeout specified in the request URL"}}}

- id: timeout-parameter
  rows: [26]
  title: A timeout is a duration; the default and the maximum are one minute
  steps:
  - request: {path: "${flunders}", query: {timeout: 30s}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {timeout: 0s}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {timeout: 2h}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {timeout: foo}}
    expect: {status: 400, body: {reason: BadRequest, message: {$regex: "^invalid timeout specified in the request URL"}}}

- id: timeout-expires
  rows: [26]
  title: A request that takes longer than its timeout gets 504
  oracleDisagrees: k8s.io/apiserver/pkg/server/filters/timeout.go (the Status has no kind and no content type)
  routes: [direct]
  steps:
  - request: {path: "${flunders}"}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {path: "${flunders}", query: {timeout: 500ms, resourceVersion: "${rv+1000000}"}}
    expect: {status: 504, body: {kind: Status, reason: Timeout, code: 504}}
    ignore: {/body/message: "which of the two limits speaks first is not said", /body/details: "which of the two limits speaks first is not said", /headers/retry-after: "which of the two limits speaks first is not said"}

- id: cache-control
  rows: [23]
  title: No response may be cached
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200, headers: {cache-control: "no-cache, private"}}
  - request: {path: "${flunders}/nothing"}
    expect: {status: 404, headers: {cache-control: "no-cache, private"}}
  - request: {path: "${gv}"}
    expect: {status: 200, headers: {cache-control: "no-cache, private"}}

- id: audit-id-is-echoed
  rows: [13, 24]
  title: The response has the request's audit ID
  routes: [direct]
  steps:
  - request: {path: "${flunders}", headers: {audit-id: the-one}}
    expect: {status: 200, headers: {audit-id: the-one}}
  - request: {path: "${flunders}/nothing", headers: {audit-id: the-one}}
    expect: {status: 404, headers: {audit-id: the-one}}
  - request: {path: "${flunders}"}
    expect: {status: 200, headers: {audit-id: {$regex: "^[0-9a-f-]{36}$"}}}

- id: audit-id-through-the-aggregator
  rows: [13, 24]
  title: A response through the aggregator has one audit ID
  routes: [aggregated]
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200, headers: {audit-id: {$regex: "^[0-9a-f-]{36}$"}}}

- id: gzip
  rows: [27]
  title: A long response is compressed if the client accepts gzip; a short one and a watch are not
  routes: [direct]
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}", annotations: {text: "0123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789"}}}}
    repeat: 1
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept-encoding: gzip}}
    expect: {status: 200, headers: {content-encoding: {$absent: true}}}
  - watch: {name: w, path: "${flunders}", query: {watch: "1"}, headers: {accept-encoding: gzip}}
    expect: {status: 200, headers: {content-encoding: {$absent: true}}}

- id: gzip-long
  rows: [27]
  title: A response of more than 128 KiB is compressed if the client accepts gzip
  routes: [direct]
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/yaml}, body: "{metadata: {name: a, annotations: {t: \"${long}\"}}}"}
    expect: {status: 201}
  - request: {path: "${flunders}", headers: {accept-encoding: gzip}}
    expect: {status: 200, headers: {content-encoding: gzip, vary: Accept-Encoding}}
    ignore: {/body: it is compressed, /pretty: it is compressed, /newline: it is compressed}
  - request: {path: "${flunders}"}
    expect: {status: 200, headers: {content-encoding: {$absent: true}}}
    ignore: {/body: "it is long"}

- id: pretty
  rows: [28]
  title: A response is indented on request, and for browsers and curl
  steps:
  - request: {path: "${flunders}"}
    expect: {status: 200, pretty: false, newline: true}
  - request: {path: "${flunders}", query: {pretty: "true"}}
    expect: {status: 200, pretty: true}
  - request: {path: "${flunders}", headers: {user-agent: curl/8.0}}
    expect: {status: 200, pretty: true}
  - request: {path: "${flunders}", headers: {user-agent: curl/8.0}, query: {pretty: "false"}}
    expect: {status: 200, pretty: false}
  - request: {path: "${flunders}/nothing", query: {pretty: "true"}}
    expect: {status: 404, pretty: true}

- id: cors-is-off
  rows: [29, 30]
  title: CORS and HSTS headers are off by default
  routes: [direct]
  steps:
  - request: {path: "${flunders}", headers: {origin: "https://example.com"}}
    expect: {status: 200, headers: {access-control-allow-origin: {$absent: true}, strict-transport-security: {$absent: true}}}

- id: one-name-rights
  rows: [32]
  title: A user with access to one name may list and watch it by a field selector
  steps:
  - request: {path: "${flunders}", query: {fieldSelector: metadata.name=x}, as: oneName}
    expect: {status: 200}
    eventually: true
  - watch: {name: w, path: "${flunders}", query: {watch: "1", fieldSelector: metadata.name=x}, as: oneName}
    expect: {status: 200}
  - request: {path: "${flunders}", as: oneName}
    expect: {status: 403}
  - request: {path: "${flunders}", query: {fieldSelector: metadata.name=z}, as: oneName}
    expect: {status: 403}

- id: unknown-paths
  rows: [33]
  title: An unknown path gets 404, within the group-version with a JSON Status
  routes: [direct]
  steps:
  - request: {path: "${gv}/nothing"}
    expect: {status: 404, body: {kind: Status, reason: NotFound, message: the server could not find the requested resource, details: {}}}
  - request: {path: /nothing}
    expect: {status: 404, body: {paths: {$contains: /apis}}}
    ignore: {/body/paths: "they are those of the server"}

- id: cluster-scoped-in-namespace
  rows: [35]
  title: A cluster-scoped kind gets 404 below a namespace, and nothing is deleted
  steps:
  - request: {method: POST, path: "${fischers}", body: {metadata: {name: "${ns}"}}}
    expect: {status: 201}
  - request: {path: "${gv}/namespaces/${ns}/fischers"}
    expect: {status: 404, body: {kind: Status, reason: NotFound}}
  - request: {method: DELETE, path: "${gv}/namespaces/${ns}/fischers"}
    expect: {status: 404, body: {kind: Status, reason: NotFound}}
  - request: {path: "${fischers}/${ns}"}
    expect: {status: 200}

- id: namespaced-without-namespace
  rows: [33, 133]
  title: A namespaced object gets 404 without its namespace
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${gv}/flunders/a"}
    expect: {status: 404, body: {kind: Status, reason: NotFound}}

- id: head-requests
  rows: [32]
  title: HEAD is served for health and OpenAPI, and not for resources
  routes: [direct]
  steps:
  - request: {method: HEAD, path: "${flunders}"}
    expect: {status: 405}
    compare: expected
  - request: {method: HEAD, path: "${flunders}/a"}
    expect: {status: 405}
    compare: expected
  - request: {method: HEAD, path: "${gv}"}
    expect: {status: 405}
    compare: expected
  - request: {method: HEAD, path: /apis}
    expect: {status: 405}
    compare: expected
  - request: {method: HEAD, path: /version}
    expect: {status: 405}
    compare: expected
  - request: {method: HEAD, path: /healthz}
    expect: {status: 200}
    compare: expected
  - request: {method: HEAD, path: /openapi/v2}
    expect: {status: 200}
    compare: expected

- id: health-is-not-sniffed
  rows: [17]
  title: Health checks return text with nosniff
  routes: [direct]
  steps:
  - request: {path: /healthz, as: anonymous}
    expect: {status: 200, headers: {x-content-type-options: nosniff}}

- id: panics-stay-with-their-request
  rows: [25]
  title: A panic returns 500 and does not affect the next request
  routes: [direct]
  compare: ours
  steps:
  - request: {path: "${flunders}", headers: {x-conformance-fault: panic}}
    expect: {status: 500, headers: {content-type: {$contains: text/plain}}, body: "This request caused apiserver to panic. Look in the logs for details.\n"}
  - request: {path: "${flunders}"}
    expect: {status: 200}
