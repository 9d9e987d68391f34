- id: query-malformed
  rows: [135]
  title: A parameter with a semicolon or an invalid escape is ignored
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 2
    expect: {status: 201}
  - request: {path: "${flunders}", rawQuery: "labelSelector=a%zz"}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", rawQuery: "labelSelector=a%2&limit=1"}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", rawQuery: "limit=1;continue=x"}
    expect: {status: 200, body: {items: {$length: 2}}}
  - request: {path: "${flunders}", rawQuery: "lim%69t=1"}
    expect: {status: 200, body: {items: {$length: 1}}}

- id: query-repeated
  rows: [135]
  title: The first of duplicate parameters counts
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: "a${i}"}}}
    repeat: 3
    expect: {status: 201}
  - request: {path: "${flunders}", rawQuery: "limit=1&limit=2"}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", rawQuery: "watch=0&watch=1&&&limit=1&"}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}", rawQuery: "fieldSelector=metadata.name%3Da001&fieldSelector=metadata.name%3Da002"}
    expect: {status: 200, body: {items: [{metadata: {name: a001}}]}}

- id: query-pretty
  rows: [28]
  title: '"pretty" is parsed as a Go boolean'
  steps:
  - request: {path: "${flunders}", rawQuery: "pretty"}
    expect: {status: 200, pretty: false}
  - request: {path: "${flunders}", rawQuery: "pretty=T"}
    expect: {status: 200, pretty: true}
  - request: {path: "${flunders}", rawQuery: "pretty=yes"}
    expect: {status: 200, pretty: false}

- id: timeout-forms
  rows: [26]
  title: A timeout is a Go duration, and ignored unless positive
  steps:
  - request: {path: "${flunders}", query: {timeout: "-1s"}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {timeout: "0"}}
    expect: {status: 200}
  - request: {path: "${flunders}", query: {timeout: "1"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {timeout: "1x"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {timeout: "-"}}
    expect: {status: 400}
  - request: {path: "${flunders}", query: {timeout: "1m5"}}
    expect: {status: 400}

- id: timeout-on-a-watch
  rows: [26, 134]
  title: A watch ignores timeout, even an invalid one
  steps:
  - watch: {name: w, path: "${flunders}", query: {watch: "1", timeout: foo, timeoutSeconds: "1"}}
    expect: {status: 200}
  - ended: w

- id: dry-run-values
  rows: [135]
  title: dryRun accepts only All
  steps:
  - request: {method: POST, path: "${flunders}", query: {dryRun: ""}, body: {metadata: {name: a}}}
    expect: {status: 422, body: {reason: Invalid}}
  - request: {method: POST, path: "${flunders}", rawQuery: "dryRun=All&dryRun=x", body: {metadata: {name: a}}}
    expect: {status: 422, body: {reason: Invalid}}
  - request: {method: POST, path: "${flunders}", rawQuery: "dryRun=All&dryRun=All", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a", rawQuery: "dryRun=All&dryRun=x"}
    expect: {status: 422}
  - request: {method: DELETE, path: "${flunders}/a", rawQuery: "dryRun="}
    expect: {status: 422}
  - request: {method: DELETE, path: "${flunders}", rawQuery: "dryRun=All"}
    expect: {status: 200, body: {items: {$length: 1}}}
  - request: {path: "${flunders}/a"}
    expect: {status: 200}

- id: write-options-texts
  rows: [135, 165]
  title: The error for an invalid write option has the allowed values
  steps:
  - request: {method: POST, path: "${flunders}", query: {fieldValidation: strict}, body: {metadata: {name: a}}}
    expect: {status: 422, body: {message: {$contains: 'supported values: "", "Ignore", "Strict", "Warn"'}}}
  - request: {method: POST, path: "${flunders}", query: {fieldManager: "a\tb"}, body: {metadata: {name: a}}}
    expect: {status: 422, body: {message: {$contains: invalid character U+0009 (at position 1)}}}
  - request: {method: POST, path: "${flunders}", query: {dryRun: x, fieldValidation: x, fieldManager: "\n"}, body: {metadata: {name: a}}}
    expect: {status: 422, body: {details: {causes: [{field: fieldManager}, {field: dryRun}, {field: fieldValidation}]}}}

- id: delete-options-bad
  rows: [135]
  title: Malformed DeleteOptions are refused before the object is looked up
  steps:
  - request: {method: DELETE, path: "${flunders}/none", query: {gracePeriodSeconds: abc}}
    expect: {status: 400}
  - request: {method: DELETE, path: "${flunders}/none", body: []}
    expect: {status: 400}
    ignore: {/body/message: the rest of the text is that of the decoder}
  - request: {method: DELETE, path: "${flunders}/none", body: {gracePeriodSeconds: abc}}
    expect: {status: 400}
    ignore: {/body/message: the rest of the text is that of the decoder}
  - request: {method: DELETE, path: "${flunders}/none", query: {propagationPolicy: Sideways}}
    expect: {status: 422, body: {message: {$contains: 'supported values: "Foreground", "Background", "Orphan", "nil"'}}}
