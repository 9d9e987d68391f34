- id: label-selectors
  rows: [131]
  title: Label selectors support equality, sets, existence and comparison
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {env: prod, size: "5"}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b, labels: {env: test}}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: c}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {labelSelector: env=prod}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", query: {labelSelector: env==prod}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", query: {labelSelector: "env!=prod"}}
    expect: {status: 200, body: {items: [{metadata: {name: b}}, {metadata: {name: c}}]}}
  - request: {path: "${flunders}", query: {labelSelector: "env in (prod, test)"}}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", query: {labelSelector: "env notin (prod)"}}
    expect: {status: 200, body: {items: [{metadata: {name: b}}, {metadata: {name: c}}]}}
  - request: {path: "${flunders}", query: {labelSelector: env}}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", query: {labelSelector: "!env"}}
    expect: {status: 200, body: {items: [{metadata: {name: c}}]}}
  - request: {path: "${flunders}", query: {labelSelector: "size>4"}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", query: {labelSelector: "size<5"}}
    expect: {status: 200, body: {items: []}}
  - request: {path: "${flunders}", query: {labelSelector: "env,size"}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}

- id: label-selector-bad
  rows: [131, 108]
  title: A malformed label selector gets 400
  steps:
  - request: {path: "${flunders}", query: {labelSelector: "%"}}
    expect: {status: 400, body: {reason: BadRequest, message: {$contains: unable to parse requirement}}}
  - request: {path: "${flunders}", query: {labelSelector: "a in"}}
    expect: {status: 400, body: {reason: BadRequest, message: {$contains: unable to parse requirement}}}

- id: label-selector-bad-value
  rows: [131]
  title: A label selector with an invalid value gets 400
  steps:
  - request: {path: "${flunders}", query: {labelSelector: "a=-b"}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: field-selectors
  rows: [132]
  title: Field selectors support name and namespace, with = and !=
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: b}}}
    expect: {status: 201}
  - request: {path: "${flunders}", query: {fieldSelector: metadata.name=a}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", query: {fieldSelector: metadata.name==b}}
    expect: {status: 200, body: {items: [{metadata: {name: b}}]}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name!=a"}}
    expect: {status: 200, body: {items: [{metadata: {name: b}}]}}
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.namespace=${ns},metadata.name=a"}}
    expect: {status: 200, body: {items: [{metadata: {name: a}}]}}
  - request: {path: "${flunders}", query: {fieldSelector: metadata.namespace=elsewhere}}
    expect: {status: 200, body: {items: []}}

- id: field-selector-unknown
  rows: [132, 108]
  title: A field selector with an unsupported field gets 400
  steps:
  - request: {path: "${flunders}", query: {fieldSelector: spec.foo=1}}
    expect: {status: 400, body: {reason: BadRequest}}

- id: field-selector-bad
  rows: [132, 108]
  title: A malformed field selector gets 400
  steps:
  - request: {path: "${flunders}", query: {fieldSelector: "metadata.name"}}
    expect: {status: 400, body: {reason: BadRequest}}
