# Edits of a spec, as merge patches, and what a dry run says about them. A row without `warns` has to be silent.

# These rows apply to a Proxy, and to the template of a pool.
proxies:
- {edit: {port: 8080}, warns: spec.port can replace}
- {edit: {scheme: socks5}, warns: spec.scheme can replace}
- {edit: {scheme: http}}
- {edit: {maxLeases: 9, allowedTargets: [example.com], healthCheck: {intervalSeconds: 60}}}
- {before: {auth: {allowedCIDRs: [10.0.0.0/8, 192.0.2.0/24]}}, edit: {auth: {allowedCIDRs: [192.0.2.0/24, 10.0.0.0/8]}}}
- {before: {auth: {allowedCIDRs: [10.0.0.0/8, 192.0.2.0/24]}}, edit: {auth: {allowedCIDRs: [10.0.0.0/8]}}, warns: auth.allowedCIDRs}
- {before: {cloudInit: {inline: "{{proxy.allowedCIDRs}}"}}, edit: {auth: {allowedCIDRs: [10.0.0.0/8]}}, warns: auth.allowedCIDRs}
- {before: {cloudInit: {inline: no networks}}, edit: {auth: {allowedCIDRs: [10.0.0.0/8]}}}
- {before: {cloudInit: {inline: "a\nb"}}, edit: {cloudInit: {inline: "a\r\nb\r\n \t\r\n\n"}}}
- {before: {cloudInit: {inline: "a\nb"}}, edit: {cloudInit: {inline: "a\nb \n"}}, warns: cloudInit.inline}
- {before: {cloudInit: {inline: "a\nb"}}, edit: {cloudInit: {inline: "a\n\nb"}}, warns: cloudInit.inline}
- {before: {cloudInit: {inline: "a\nb"}}, edit: {cloudInit: {inline: "\na\nb"}}, warns: cloudInit.inline}
- {before: {cloudInit: {secretRef: {name: a}}}, edit: {cloudInit: {secretRef: {name: b}}}, warns: stays if it would get the same}
- {before: {cloudInit: {secretRef: {name: a}}}, edit: {cloudInit: null}, warns: stays if it would get the same}
- {before: {cloudInit: {secretRef: {name: a}}}, edit: {cloudInit: null, port: 1}, warns: . This is only a warning}
- {before: {auth: {generate: true}}, edit: {auth: {rotateSeconds: 900}}, warns: auth.rotateSeconds}
- {before: {auth: {generate: true, rotateSeconds: 900}}, edit: {auth: {rotateSeconds: 600}}, warns: auth.rotateSeconds}
- {before: {auth: {generate: true, rotateSeconds: 900}}, edit: {auth: {rotateSeconds: 901}}}
- {before: {auth: {generate: true, rotateSeconds: 900}}, edit: {auth: {rotateSeconds: null}}}
- {before: {mode: External, endpoint: {host: a.example, port: 1}}, edit: {auth: {allowedCIDRs: [10.0.0.0/8]}}}

pools:
- {before: {replicas: 30}, edit: {replicas: 0}, warns: falls from 30 to 0}
- {before: {replicas: 2}, edit: {replicas: 1}, warns: falls from 2 to 1}
- {before: {replicas: 2}, edit: {replicas: 3}}
- {before: {replicas: 30}, edit: {replicas: null}}
- {before: {replicas: 2, template: {spec: {mode: External, endpoint: {host: a.example, port: 1}}}}, edit: {replicas: 1}}
- {edit: {maxAgeSeconds: 900}, warns: spec.maxAgeSeconds can replace}
- {before: {maxAgeSeconds: 900}, edit: {maxAgeSeconds: 600}, warns: spec.maxAgeSeconds}
- {before: {maxAgeSeconds: 900}, edit: {maxAgeSeconds: 901}}
- {before: {maxAgeSeconds: 900}, edit: {maxAgeSeconds: null}}
- {edit: {replaceRequests: [{token: a}]}, warns: spec.replaceRequests}
- {before: {replaceRequests: [{token: a}]}, edit: {replaceRequests: [{token: b}]}, warns: spec.replaceRequests}
- {before: {replaceRequests: [{token: a}, {token: b}]}, edit: {replaceRequests: [{token: b}]}}
- {edit: {replaceBanned: {}}, warns: spec.replaceBanned}
- {before: {replaceBanned: {}}, edit: {replaceBanned: {trustedNamespaces: [team]}}, warns: spec.replaceBanned}
- {before: {replaceBanned: {}}, edit: {replaceBanned: {minCooldownSeconds: 900}}}
- {before: {replaceBanned: {}}, edit: {replaceBanned: null}}
- {before: {replicas: 5}, edit: {limits: {replicas: 1}, placements: [{zone: a}], strategy: {maxSurge: 0, maxUnavailable: 1}}}
- {before: {placements: [{zone: a}]}, edit: {template: {spec: {placement: {zone: b, spot: true}}}}}
- {before: {placements: [{zone: a}]}, edit: {template: {spec: {placement: {machineType: big}}}}, warns: placement.machineType}
- {before: {placements: [{zone: a}, {spot: true}]}, edit: {template: {spec: {placement: {zone: b}}}}, warns: placement.zone}
- {before: {placements: [{provider: local}]}, edit: {template: {spec: {provider: other}}}}
- {before: {placements: [{provider: local}], template: {spec: {placement: {image: x}}}}, edit: {template: {spec: {provider: other}}}, warns: spec.provider}
