- id: health-forms
  rows: [242]
  title: A health check is "ok" as text, lists its checks on request, and can exclude one
  routes: [direct]
  steps:
  - request: {path: /readyz, as: anonymous}
    expect: {status: 200, headers: {content-type: "text/plain; charset=utf-8", x-content-type-options: nosniff}, body: ok}
  - request: {path: /readyz, query: {verbose: "", exclude: shutdown}, as: anonymous}
    expect: {status: 200, body: {$allOf: [{$contains: "[+]ping ok\n"}, {$contains: "[+]shutdown excluded: ok\n"}, {$regex: "readyz check passed\n$"}]}}
    ignore: {/body: each server has its own checks}

- id: version
  rows: [244]
  title: The version has the fields that clients read
  routes: [direct]
  compare: expected
  steps:
  - request: {path: /version}
    expect:
      status: 200
      body:
        major: {$regex: '^\d+$'}
        minor: {$regex: '^\d+$'}
        gitVersion: {$regex: '^v\d'}
        gitCommit: {$present: true}
        gitTreeState: {$present: true}
        buildDate: {$present: true}
        goVersion: {$present: true}
        compiler: {$present: true}
        platform: {$regex: "^linux/"}
