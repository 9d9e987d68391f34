- id: unknown-subresource
  rows: [234]
  title: A subresource that is not served gets 404
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {path: "${flunders}/a/log"}
    expect: {status: 404, body: {kind: Status, reason: NotFound, message: the server could not find the requested resource}}
  - request: {path: "${flunders}/a/status"}
    expect: {status: 404, body: {kind: Status, reason: NotFound}}
