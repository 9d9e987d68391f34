- id: already-exists
  rows: [102]
  title: A create with an existing name gets 409 AlreadyExists, also while the object is being deleted
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/wait]}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect:
      status: 409
      body:
        kind: Status
        status: Failure
        metadata: {}
        reason: AlreadyExists
        message: 'flunders.wardle.example.com "a" already exists'
        details: {name: a, group: wardle.example.com, kind: flunders}
        code: 409

- id: already-exists-deleting
  rows: [102]
  title: The 409 says if the existing object is being deleted
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/wait]}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect:
      status: 409
      body: {reason: AlreadyExists, message: 'object is being deleted: flunders.wardle.example.com "a" already exists'}

- id: generate-name-beside-a-name
  rows: [103, 161]
  title: A create with an existing name and a generateName gets 409 with Retry-After
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, generateName: a-}}}
    expect:
      status: 409
      headers: {retry-after: "1"}
      body:
        reason: AlreadyExists
        message: 'flunders.wardle.example.com "a" already exists, the server was not able to generate a unique name for the object'
        details: {name: a, group: wardle.example.com, kind: flunders, retryAfterSeconds: 1}
        code: 409

- id: conflict
  rows: [104, 169]
  title: A PUT with an old resourceVersion gets 409 Conflict
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: one}}}
    expect: {status: 201}
    capture: {rv: /body/metadata/resourceVersion}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}"}, spec: {reference: two}}}
    expect: {status: 200}
  - request: {method: PUT, path: "${flunders}/a", body: {metadata: {name: a, resourceVersion: "${rv}"}, spec: {reference: three}}}
    expect:
      status: 409
      body:
        reason: Conflict
        message: 'Operation cannot be fulfilled on flunders.wardle.example.com "a": the object has been modified; please apply your changes to the latest version and try again'
        details: {name: a, group: wardle.example.com, kind: flunders}
        code: 409

- id: conflict-precondition-uid
  rows: [105, 198]
  title: A deletion with another UID as precondition gets 409 Conflict
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
    capture: {uid: /body/metadata/uid}
  - request:
      method: DELETE
      path: "${flunders}/a"
      body: {kind: DeleteOptions, apiVersion: v1, preconditions: {uid: 11111111-2222-3333-4444-555555555555}}
    expect: {status: 409, body: {reason: Conflict, message: {$contains: the UID in the precondition}, code: 409}}
    ignore: {/body/message: "it holds the uid"}

- id: conflict-precondition-version
  rows: [105, 198]
  title: A deletion with another resourceVersion as precondition gets 409 Conflict
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request:
      method: DELETE
      path: "${flunders}/a"
      body: {kind: DeleteOptions, apiVersion: v1, preconditions: {resourceVersion: "1"}}
    expect: {status: 409, body: {reason: Conflict, message: {$contains: the ResourceVersion in the precondition (1) does not match}, code: 409}}

- id: invalid-name
  rows: [107, 162]
  title: An invalid name gets 422 Invalid with its field
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a%b}}}
    expect:
      status: 422
      body:
        reason: Invalid
        message: {$contains: 'Flunder.wardle.example.com "a%b" is invalid: metadata.name: Invalid value: "a%b": '}
        details: {name: a%b, group: wardle.example.com, kind: Flunder, causes: [{reason: FieldValueInvalid, field: metadata.name}]}
        code: 422

- id: invalid-no-name
  rows: [107, 161]
  title: A missing name gets 422 with a required field
  steps:
  - request: {method: POST, path: "${flunders}", body: {spec: {}}}
    expect:
      status: 422
      body:
        reason: Invalid
        message: {$contains: "metadata.name: Required value: name or generateName is required"}
        details: {causes: [{reason: FieldValueRequired, message: "Required value: name or generateName is required", field: metadata.name}]}

- id: invalid-by-rule
  rows: [107]
  title: A violated rule of the kind gets 422 with the field
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {referenceType: Flunder}}}
    expect:
      status: 422
      body:
        reason: Invalid
        message: 'Flunder.wardle.example.com "a" is invalid: spec.flunderReference: Invalid value: "": cannot be empty if referenceType is Flunder'
        details: {name: a, kind: Flunder, causes: [{reason: FieldValueInvalid, field: spec.flunderReference}]}

- id: invalid-two
  rows: [107]
  title: Two invalid fields are two causes in one response
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a%b, labels: {"-": "x"}}}}
    expect:
      status: 422
      body: {reason: Invalid, message: {$regex: "is invalid: \\[.*\\]$"}, details: {causes: {$length: 2}}}
    ignore:
      /body/message: its second part is a case of its own
      /body/details/causes/1/message: a case of its own

- id: bad-json
  rows: [108]
  title: A body that is not JSON gets 400 without details
  steps:
  - request: {method: POST, path: "${flunders}", headers: {content-type: application/json}, body: "{\"metadata\":"}
    expect: {status: 400, body: {reason: BadRequest, code: 400}}
    ignore: {/body/message: "the rest of the text is that of Go's decoder"}

- id: bad-type
  rows: [108]
  title: A field with the wrong type is refused
  deviation: types are checked by the schema, which answers 422 with the field, as for CustomResourceDefinitions; Go's decoder answers 400
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}, spec: {reference: 5}}}
    expect: {status: 422, body: {reason: Invalid, details: {causes: [{reason: FieldValueTypeInvalid, field: spec.reference}]}}}

- id: bad-kind
  rows: [108, 159]
  title: A body of another kind or version gets 400
  steps:
  - request: {method: POST, path: "${flunders}", body: {kind: Foo, apiVersion: wardle.example.com/v1alpha1, metadata: {name: a}}}
    expect: {status: 400, body: {reason: BadRequest}}
    ignore: {/body/message: "it names the file of the Go scheme"}
  - request: {method: POST, path: "${flunders}", body: {kind: Flunder, apiVersion: other.example.com/v1, metadata: {name: a}}}
    expect: {status: 400, body: {reason: BadRequest}}
    ignore: {/body/message: "it names the file of the Go scheme"}

- id: unauthorized
  rows: [109, 71]
  title: An invalid token gets 401
  steps:
  - request: {path: "${flunders}", as: badToken}
    expect:
      status: 401
      body: {kind: Status, apiVersion: v1, metadata: {}, status: Failure, message: Unauthorized, reason: Unauthorized, code: 401}

- id: forbidden
  rows: [110, 32, 77]
  title: A forbidden request gets 403, which names the user, the verb and the resource
  steps:
  - request: {path: "${flunders}", as: bob}
    expect:
      status: 403
      headers: {x-content-type-options: nosniff, content-type: application/json}
      body:
        metadata: {}
        reason: Forbidden
        message: {$regex: '^flunders\.wardle\.example\.com is forbidden: User "bob" cannot list resource "flunders" in API group "wardle\.example\.com" in the namespace "'}
        details: {group: wardle.example.com, kind: flunders}
        code: 403
  - request: {path: "${flunders}/x", as: bob}
    expect: {status: 403, body: {details: {name: x}, message: {$contains: 'flunders.wardle.example.com "x" is forbidden: User "bob" cannot get'}}}
  - request: {path: "${fischers}", as: bob}
    expect: {status: 403, body: {message: {$contains: at the cluster scope}}}
  - request: {method: POST, path: "${flunders}", as: reader, body: {metadata: {name: a}}}
    expect: {status: 403, body: {message: {$contains: cannot create resource}}}
  - request: {method: DELETE, path: "${flunders}", as: reader}
    expect: {status: 403, body: {message: {$contains: cannot deletecollection resource}}}
  - request: {path: "${flunders}", as: reader}
    expect: {status: 200}

- id: forbidden-path
  rows: [110, 77]
  title: A forbidden path outside of resources gets 403 without details of a resource
  routes: [direct]
  steps:
  - request: {path: /metrics, as: bob}
    expect: {status: 403, body: {reason: Forbidden, message: 'forbidden: User "bob" cannot get path "/metrics"', details: {}}}

- id: forbidden-before-missing
  rows: [22, 110]
  title: 403 does not reveal whether an object exists
  steps:
  - request: {path: "${gv}/nothing", as: bob}
    expect: {status: 403}
  - request: {path: "${flunders}", as: bob, headers: {accept: text/html}}
    expect: {status: 403}

- id: method-not-allowed
  rows: [115, 33, 166]
  title: An unsupported method gets 405
  steps:
  - request: {method: PUT, path: "${flunders}", body: {metadata: {name: a}}}
    expect:
      status: 405
      body: {kind: Status, reason: MethodNotAllowed, message: the server does not allow this method on the requested resource, details: {}, code: 405}
  - request: {method: POST, path: "${flunders}/a", body: {metadata: {name: a}}}
    expect: {status: 405, body: {reason: MethodNotAllowed}}
  - request: {method: PATCH, path: "${flunders}", headers: {content-type: application/merge-patch+json}, body: {}}
    expect: {status: 405, body: {reason: MethodNotAllowed}}

- id: unsupported-patch
  rows: [116, 178]
  title: A patch of an unknown type gets 415
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a}}}
    expect: {status: 201}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: text/plain}, body: "{}"}
    expect: {status: 415, body: {reason: UnsupportedMediaType, code: 415}}
    ignore: {/body/message: go-restful has refused before the handler, /body/details: go-restful adds empty ones}
  - request: {method: PATCH, path: "${flunders}/a", headers: {content-type: application/json}, body: {}}
    expect: {status: 415, body: {reason: UnsupportedMediaType}}
    ignore: {/body/message: go-restful has refused before the handler, /body/details: go-restful adds empty ones}

- id: too-large
  rows: [117, 31]
  title: A body of more than 3 MB gets 413
  steps:
  - request:
      method: POST
      path: "${flunders}"
      headers: {content-type: application/json}
      body: "                                                                                                    "
      bodyTimes: 31458
    expect:
      status: 413
      body: {reason: RequestEntityTooLarge, message: {$contains: "limit is 3145728"}, code: 413}

- id: version-on-create
  rows: [119, 158]
  title: A create with a resourceVersion gets 500 without a reason
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, resourceVersion: "5"}}}
    expect: {status: 500, body: {reason: {$absent: true}, message: resourceVersion should not be set on objects to be created, code: 500}}

- id: errors-are-statuses
  rows: [121]
  title: Every error is a JSON Status
  steps:
  - request: {path: "${gv}/nothing"}
    expect: {status: 404, headers: {content-type: application/json}, body: {kind: Status, reason: NotFound}}
  - request: {path: "${flunders}/a/nothing"}
    expect: {status: 404, headers: {content-type: application/json}, body: {kind: Status, reason: NotFound}}
  - request: {path: "${flunders}", as: bob}
    expect: {status: 403, headers: {content-type: application/json}, body: {kind: Status}}
  - request: {method: PUT, path: "${flunders}"}
    expect: {status: 405, headers: {content-type: application/json}, body: {kind: Status}}

- id: last-finalizer
  rows: [148, 174]
  title: Removing the last finalizer of an object that is being deleted returns and deletes it
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, finalizers: [example.com/wait]}}}
    expect: {status: 201}
  - request: {method: DELETE, path: "${flunders}/a"}
    expect: {status: 200, body: {kind: Flunder, metadata: {deletionTimestamp: {$present: true}}}}
    capture: {rv: /body/metadata/resourceVersion}
  - request:
      method: PATCH
      path: "${flunders}/a"
      headers: {content-type: application/merge-patch+json}
      body: {metadata: {finalizers: null}}
    expect: {status: 200, body: {kind: Flunder}}
  - request: {path: "${flunders}/a"}
    expect: {status: 404}

- id: name-any-segment
  rows: [107]
  title: A kind may allow any path segment as a name
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: A_b}}}
    expect: {status: 201, body: {metadata: {name: A_b}}}
  - request: {path: "${flunders}/A_b"}
    expect: {status: 200}
  - request: {method: DELETE, path: "${flunders}/A_b"}
    expect: {status: 200}
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: ".."}}}
    expect: {status: 422, body: {details: {causes: [{field: metadata.name, message: {$contains: may not be}}]}}}

- id: invalid-label
  rows: [107, 162]
  title: An invalid label gets 422 with its field and the rule
  steps:
  - request: {method: POST, path: "${flunders}", body: {metadata: {name: a, labels: {"-": "x"}}}}
    expect: {status: 422, body: {reason: Invalid, details: {causes: [{reason: FieldValueInvalid, field: metadata.labels}]}}}
