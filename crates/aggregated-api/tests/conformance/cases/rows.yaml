# The rows of the specification, by section. Cases name the rows that they cover. A row can also have:
#
#   tests       tests that show what no case can, by their file; every run checks that they exist
#   deviation   what we do differently and why, where no case says it
#   mayDeviate  lets the cases of a P0 row deviate
#   unchecked   what neither cases nor tests check, or why the row has none
- section: A
  title: "Registration and the kube-aggregator contract"
  rows:
  - {row: 1, priority: P0, title: "One APIService object per served group-version"}
  - row: 2
    priority: P0
    title: "Be reachable as the Service says"
    unchecked: "a Service that is reached by its cluster IP; the cases use ExternalName, and the test aggregator routing"
    tests:
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
  - row: 3
    priority: P0
    title: "Serving certificate valid for <svc>.<ns>.svc"
    tests:
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
  - {row: 4, priority: P0, title: "Availability probe: GET /apis/<g>/<v> must answer 2xx in < 5 s"}
  - {row: 5, priority: P0, title: "Know which paths are ever proxied to you"}
  - {row: 6, priority: P1, title: "Accept path verbatim, query in any order"}
  - row: 7
    priority: P0
    title: "Identity headers the aggregator sends"
    tests:
      crates/aggregated-api/tests/integration/delegated_auth.rs:
      - clients_are_authenticated_through_the_aggregator_and_directly
  - {row: 8, priority: P1, title: "Impersonation is already resolved"}
  - row: 9
    priority: P0
    title: "5 s budget for /apis/<g>/<v> through the proxy"
    unchecked: "the time of the response, because no test asserts one"
  - {row: 10, priority: P1, title: "Do not redirect"}
  - {row: 11, priority: P1, title: "Behaviour while Unavailable is kube-apiserver's, not yours"}
  - row: 12
    priority: P2
    title: "Upgrade requests (WebSocket/SPDY) are tunnelled"
    deviation: "there are no connect subresources, so only watches are upgraded. Unlike upstream, we ping a silent client, give up one that does not respond or read, and close the WebSocket after a message above 64 KiB"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests/websocket.rs:
      - a_websocket_is_counted_has_an_audit_id_and_is_closed_before_the_server_stops
      crates/aggregated-api/src/server/websocket/tests.rs:
      - a_client_that_responds_to_pings_stays_and_one_that_has_vanished_does_not
      - no_events_are_fetched_for_a_client_that_does_not_read
      - a_message_that_is_too_large_or_malformed_closes_the_socket_with_its_code
  - {row: 13, priority: P1, title: "Response headers survive the hop"}
  - {row: 14, priority: P1, title: "Never return text/html; send no relative Location"}
  - {row: 15, priority: P1, title: "Flush watch headers immediately"}
  - {row: 16, priority: P2, title: "Versions order & defaulting of preferred version"}
- section: B
  title: "TLS, HTTP and the request envelope"
  rows:
  - row: 17
    priority: P0
    title: "TLS handshake never rejects on client cert"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - a_certificate_of_an_unknown_ca_completes_the_handshake_in_either_version
  - row: 18
    priority: P1
    title: "Advertise acceptable client CAs"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - the_server_asks_for_both_authorities_and_follows_their_rotation
  - row: 19
    priority: P0
    title: "HTTP/2 and HTTP/1.1 through ALPN"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - alpn_offers_http2_and_http1
      - five_hundred_requests_run_at_once_on_one_connection
  - row: 20
    priority: P1
    title: "Timeouts and sizes on the listener"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - headers_that_do_not_end_are_cut_off
      - an_idle_connection_ends_and_one_that_streams_does_not
      - a_user_of_a_thousand_groups_fits_and_headers_over_a_mebibyte_do_not
  - row: 21
    priority: P1
    title: "HTTP/2 DoS mitigation"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - connection_close_ends_an_http2_connection_after_the_answer
      crates/aggregated-api/src/http/filters/authentication.rs:
      - the_connection_of_an_unauthenticated_client_is_closed
  - {row: 22, priority: P1, title: "Filter order"}
  - {row: 23, priority: P1, title: "Cache-Control: no-cache, private on everything"}
  - {row: 24, priority: P1, title: "Audit-Id response header"}
  - {row: 25, priority: P0, title: "Panics stay per-request"}
  - row: 26
    priority: P1
    title: "?timeout= request deadline"
    tests:
      crates/aggregated-api/src/options/query.rs:
      - timeouts_are_go_durations_capped_at_a_minute
  - {row: 27, priority: P1, title: "gzip response compression"}
  - {row: 28, priority: P2, title: "Pretty printing"}
  - {row: 29, priority: P2, title: "CORS"}
  - {row: 30, priority: P2, title: "HSTS"}
  - {row: 31, priority: P0, title: "Request body limit"}
  - {row: 32, priority: P1, title: "Request-info parsing"}
  - {row: 33, priority: P1, title: "Unknown paths"}
  - row: 34
    priority: P0
    title: "Never answer 404 for something that exists but is not ready"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - a_server_responds_with_503_until_it_is_ready_for_the_first_time
  - {row: 35, priority: P1, title: "Cluster-scoped resource under /namespaces/<ns>/ is 404"}
- section: C
  title: "Legacy (unaggregated) discovery"
  rows:
  - {row: 36, priority: P0, title: "GET /apis/<g>/<v> → APIResourceList"}
  - {row: 37, priority: P0, title: "Only advertise verbs that really work"}
  - row: 38
    priority: P1
    title: "Subresource entries with a foreign kind carry group/version"
    tests:
      crates/aggregated-api/tests/integration/scale_subresource.rs:
      - discovery_and_openapi_have_the_group_of_the_scale
  - {row: 39, priority: P2, title: "storageVersionHash"}
  - {row: 40, priority: P1, title: "GET /apis/<g> → APIGroup"}
  - {row: 41, priority: P1, title: "GET /apis (no special Accept) → APIGroupList"}
  - {row: 42, priority: P1, title: "Content negotiation on discovery"}
  - {row: 43, priority: P1, title: "Legacy discovery must ignore If-None-Match"}
  - {row: 44, priority: P0, title: "Discovery works for identities with no groups"}
- section: D
  title: "Aggregated discovery (apidiscovery.k8s.io)"
  rows:
  - {row: 45, priority: P0, title: "Serve v2 on GET /apis"}
  - {row: 46, priority: P1, title: "responseKind never null"}
  - row: 47
    priority: P1
    title: "ETag / 304"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - replicas_serve_the_same_documents_and_both_forms_of_discovery_agree
  - {row: 48, priority: P1, title: "Accept fallback chain"}
  - {row: 49, priority: P1, title: "Error semantics of /apis for the aggregator"}
  - row: 50
    priority: P0
    title: "Stale GV blocks namespace deletion and degrades GC"
    tests:
      crates/aggregated-api/tests/integration/outage.rs:
      - a_namespace_is_deleted_after_an_outage_of_the_server
  - row: 51
    priority: P1
    title: "Dynamic resources"
    unchecked: "the kinds of a server are fixed when it is built"
- section: E
  title: "OpenAPI v2 and v3"
  rows:
  - {row: 52, priority: P0, title: "GET /openapi/v2 must exist and be valid"}
  - row: 53
    priority: P1
    title: "v2 negotiation & caching"
    deviation: "OpenAPI is served in JSON only; kube-apiserver, which clients ask, has version 2 in protobuf, too"
  - {row: 54, priority: P1, title: "v2 only your paths, own definition names"}
  - {row: 55, priority: P0, title: "GET /openapi/v3 index"}
  - row: 56
    priority: P0
    title: "GET /openapi/v3/apis/<g>/<v>"
    deviation: "the document is served in JSON only, which is what kubectl and client-go request"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - replicas_serve_the_same_documents_and_both_forms_of_discovery_agree
  - {row: 57, priority: P0, title: "PATCH operation with fieldValidation parameter"}
  - {row: 58, priority: P0, title: "Declared PATCH content types steer kubectl apply"}
  - {row: 59, priority: P1, title: "Schema conventions used by clients"}
  - {row: 60, priority: P2, title: "operationIds and paths"}
  - {row: 61, priority: P1, title: "kubectl explain lookup"}
- section: F
  title: "Authentication"
  rows:
  - row: 62
    priority: P0
    title: "CAs and header names come from the ConfigMap extension-apiserver-authentication"
    tests:
      crates/aggregated-api/src/auth/trust/tests.rs:
      - every_key_is_read
      - an_older_api_server_has_no_uid_headers
      crates/aggregated-api/tests/integration/delegated_auth.rs:
      - clients_are_authenticated_through_the_aggregator_and_directly
  - row: 63
    priority: P0
    title: "A missing key of that ConfigMap only turns its method off"
    tests:
      crates/aggregated-api/src/auth/trust/tests.rs:
      - absent_keys_switch_their_method_off
      crates/aggregated-api/src/auth/config_map/tests.rs:
      - without_the_config_map_the_server_starts_and_trusts_nobody
      - forbidden_is_told_apart_and_ends_when_the_role_is_bound
  - row: 64
    priority: P0
    title: "Changes of that ConfigMap apply without a restart"
    tests:
      crates/aggregated-api/src/auth/config_map/tests.rs:
      - a_missed_change_is_found_within_a_minute
  - row: 65
    priority: P0
    title: "Identity headers count only with an allowed certificate of the front proxy"
    tests:
      crates/aggregated-api/src/auth/front_proxy/tests.rs:
      - an_expired_certificate_and_one_for_servers_are_refused
      - without_allowed_names_any_name_is_the_front_proxys
  - row: 66
    priority: P0
    title: "User, UID, groups and extras are read from their headers, which are then removed"
    tests:
      crates/aggregated-api/src/auth/front_proxy/tests.rs:
      - the_front_proxys_headers_name_the_user
      - all_identity_headers_are_stripped
      crates/aggregated-api/src/auth/identity_headers.rs:
      - extra_keys_with_bad_escapes_are_kept
  - {row: 67, priority: P0, title: "Authenticated users are in system:authenticated"}
  - row: 68
    priority: P1
    title: "A client certificate names user and groups"
    tests:
      crates/aggregated-api/src/auth/x509/tests.rs:
      - the_subject_of_a_client_certificate_is_the_user
  - row: 69
    priority: P1
    title: "Bearer tokens are checked with a TokenReview"
    tests:
      crates/aggregated-api/src/auth/token_review/tests.rs:
      - answers_are_remembered_for_ten_seconds_whether_good_or_bad
      - an_answer_that_could_not_be_had_is_not_remembered
      - tokens_are_found_where_clients_put_them
  - {row: 70, priority: P1, title: "No credentials are anonymous; bad ones get 401"}
  - {row: 71, priority: P0, title: "A 401 is a Status"}
  - row: 72
    priority: P2
    title: "The identities of the control plane are served"
    tests:
      crates/aggregated-api/tests/clients/controllers.rs:
      - garbage_collector_quota_and_namespace_controllers_work
- section: G
  title: "Authorization"
  rows:
  - {row: 73, priority: P0, title: "Requests are authorized again behind kube-apiserver"}
  - row: 74
    priority: P0
    title: "A SubjectAccessReview has the whole user and the whole request"
    deviation: "a review has no label or field selectors, which RBAC does not read; an authorizer that allows only selected objects refuses"
    tests:
      crates/aggregated-api/src/auth/subject_access_review/tests.rs:
      - the_review_says_everything_about_user_and_request
      - neither_allowed_nor_denied_is_a_refusal_and_denied_wins
  - row: 75
    priority: P1
    title: "Reviews are cached for 10 s and retried"
    tests:
      crates/aggregated-api/src/auth/subject_access_review/tests.rs:
      - decisions_hold_for_ten_seconds_and_for_their_own_question
      - a_passing_failure_is_tried_again
      - an_api_server_that_is_silent_costs_ten_seconds_at_most
      - an_oversized_question_is_not_remembered
  - row: 76
    priority: P1
    title: "Only system:masters and health checks need no review"
    tests:
      crates/aggregated-api/src/auth/subject_access_review/tests.rs:
      - masters_and_probes_are_never_asked_about
      - other_paths_are_asked_about
  - {row: 77, priority: P0, title: "A 403 names user, verb, resource and reason"}
  - row: 78
    priority: P0
    title: "A PUT or apply that creates needs the verb create"
    tests:
      apiserver/tests/integration/control_plane/apply.rs:
      - an_apply_creates_a_lease_only_for_those_who_may_create
  - {row: 79, priority: P1, title: "Impersonation headers of direct requests are never ignored"}
  - row: 80
    priority: P1
    title: "Objects that are hidden from a user are hidden in every verb"
    unchecked: "the library hides no objects from users who may read their resource"
  - row: 81
    priority: P2
    title: "A conditional decision is no permission"
    unchecked: "a response that has conditions, which kube-apiserver does not send yet"
    tests:
      crates/aggregated-api/src/auth/subject_access_review/tests.rs:
      - neither_allowed_nor_denied_is_a_refusal_and_denied_wins
  - {row: 82, priority: P1, title: "kubectl auth can-i finds the resources"}
- section: H
  title: "Admission"
  rows:
  - row: 83
    priority: P0
    title: "No creates in a namespace that is missing or terminating"
    tests:
      crates/aggregated-api/src/admission/namespace/tests.rs:
      - a_namespace_that_the_watch_has_not_delivered_is_read
      - a_failed_read_is_not_reported_as_not_found
  - row: 84
    priority: P1
    title: "Mutating and validating webhooks are called"
    deviation: "a mutating webhook that names the group fails instead of being called; rules for the group `*` apply only to validating webhooks, and only with [a switch](../../docs/leases/admission.md)"
    tests:
      crates/aggregated-api/tests/integration/admission/mod.rs:
      - policies_and_webhooks_give_the_verdicts_of_kube_apiserver
  - row: 85
    priority: P1
    title: "Validating and mutating admission policies are evaluated"
    deviation: "a mutating policy that names the group fails instead of being evaluated; rules for the group `*` apply only to validating policies, and only with [a switch](../../docs/leases/admission.md); `Audit` goes to the log, and some CEL functions are missing"
    tests:
      crates/aggregated-api/tests/integration/admission/mod.rs:
      - policies_and_webhooks_give_the_verdicts_of_kube_apiserver
      tests/integration/admission.rs:
      - the_example_policy_holds_with_default_settings
  - row: 86
    priority: P1
    title: "Admission sees the object that will be stored, and the old one"
    deviation: "there is no mutating step; a new lease is admitted before it has a proxy, so that a refused one takes no slot; a LeaseReview, which stores nothing, is not admitted"
    tests:
      crates/aggregated-api/tests/integration/admission/mod.rs:
      - policies_and_webhooks_give_the_verdicts_of_kube_apiserver
      tests/integration/admission.rs:
      - the_example_policy_holds_with_default_settings
  - row: 87
    priority: P2
    title: "An AdmissionReview has the options of the request"
    tests:
      crates/aggregated-api/tests/integration/admission/mod.rs:
      - policies_and_webhooks_give_the_verdicts_of_kube_apiserver
  - row: 88
    priority: P1
    title: "A ResourceQuota is enforced by the server that creates the object"
    deviation: "lease-apiserver enforces quotas of leases with its own count, and does not write `status.used`; the library, like the Go sample, enforces none"
    tests:
      apiserver/tests/integration/control_plane/quotas.rs:
      - concurrent_creates_never_exceed_a_resource_quota
  - row: 89
    priority: P2
    title: "Optional admission plugins, such as OwnerReferencesPermissionEnforcement"
    deviation: "they are off by default upstream, and not implemented"
  - row: 90
    priority: P1
    title: "The server may read namespaces, policies and webhook configurations"
    deviation: "webhooks get no token"
    tests:
      tests/integration/admission.rs:
      - the_example_policy_holds_with_default_settings
- section: I
  title: "Content negotiation and encodings"
  rows:
  - {row: 91, priority: P0, title: "Output media types"}
  - {row: 92, priority: P0, title: "Accept algorithm"}
  - {row: 93, priority: P0, title: "as=PartialObjectMetadata / PartialObjectMetadataList"}
  - {row: 94, priority: P0, title: "as=Table"}
  - {row: 95, priority: P1, title: "Request bodies"}
  - row: 96
    priority: P2
    title: "Protobuf for custom groups"
    deviation: "as for a CustomResourceDefinition, only metadata is served in protobuf"
    tests:
      crates/aggregated-api/src/codec/protobuf.rs:
      - messages_equal_those_of_apimachinery
  - {row: 97, priority: P2, title: "CBOR"}
  - {row: 98, priority: P1, title: "JSON details"}
  - {row: 99, priority: P1, title: "Case-sensitivity and duplicates on input"}
  - {row: 100, priority: P1, title: "Errors are always encodable"}
- section: J
  title: "Status errors"
  rows:
  - {row: 101, priority: P0, title: "NotFound → 404 NotFound"}
  - {row: 102, priority: P0, title: "AlreadyExists → 409 AlreadyExists"}
  - row: 103
    priority: P1
    title: "generateName exhausted → 409 AlreadyExists + Retry-After: 1"
    unchecked: "eight collisions of generated names in a row"
  - {row: 104, priority: P0, title: "Conflict (optimistic lock) → 409 Conflict"}
  - {row: 105, priority: P1, title: "Conflict (precondition) → 409 Conflict"}
  - {row: 106, priority: P1, title: "Apply conflict → 409 Conflict"}
  - {row: 107, priority: P0, title: "Invalid → 422 Invalid"}
  - {row: 108, priority: P1, title: "BadRequest → 400 BadRequest"}
  - {row: 109, priority: P1, title: "Unauthorized → 401 Unauthorized"}
  - {row: 110, priority: P1, title: "Forbidden → 403 Forbidden"}
  - {row: 111, priority: P0, title: "Gone / Expired → 410 Gone (legacy) / 410 Expired"}
  - {row: 112, priority: P1, title: "Timeout → 504 Timeout"}
  - row: 113
    priority: P1
    title: "ServerTimeout → 500 ServerTimeout"
    tests:
      crates/aggregated-api/tests/integration/refusals.rs:
      - an_unavailable_store_is_reported_as_server_timeout
  - row: 114
    priority: P1
    title: "TooManyRequests → 429 TooManyRequests"
    tests:
      crates/aggregated-api/tests/integration/refusals.rs:
      - a_user_with_half_of_the_writes_under_way_gets_429_unless_a_master
  - {row: 115, priority: P0, title: "MethodNotAllowed → 405 MethodNotAllowed"}
  - {row: 116, priority: P0, title: "NotAcceptable / UnsupportedMediaType → 406 / 415"}
  - {row: 117, priority: P1, title: "RequestEntityTooLarge → 413 RequestEntityTooLarge"}
  - row: 118
    priority: P1
    title: "ServiceUnavailable → 503 ServiceUnavailable"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - a_server_responds_with_503_until_it_is_ready_for_the_first_time
  - row: 119
    priority: P1
    title: "InternalError → 500 InternalError"
    unchecked: "the body of an error with the reason InternalError"
  - {row: 120, priority: P1, title: "Retry-After header ⇔ details.retryAfterSeconds"}
  - {row: 121, priority: P1, title: "Non-JSON errors degrade badly"}
- section: K
  title: "GET, LIST, selectors and pagination"
  rows:
  - {row: 122, priority: P0, title: "Single GET"}
  - {row: 123, priority: P0, title: "List envelope"}
  - row: 124
    priority: P0
    title: "resourceVersion is one totally ordered counter"
    tests:
      crates/aggregated-api/tests/stateful/runs.rs:
      - a_killed_process_with_a_redb_file
      - two_killed_processes_with_etcd
  - {row: 125, priority: P0, title: "List semantics matrix"}
  - {row: 126, priority: P1, title: "ListOptions validation → 422 kind ListOptions"}
  - {row: 127, priority: P0, title: "Bad RV"}
  - {row: 128, priority: P0, title: "limit/continue"}
  - {row: 129, priority: P1, title: "continue + resourceVersion"}
  - {row: 130, priority: P0, title: "Expired continue"}
  - {row: 131, priority: P0, title: "Label selectors"}
  - {row: 132, priority: P0, title: "Field selectors"}
  - {row: 133, priority: P1, title: "All-namespaces list and watch"}
  - {row: 134, priority: P2, title: "timeoutSeconds on list"}
  - {row: 135, priority: P2, title: "Unknown/alpha query parameters are ignored"}
  - row: 136
    priority: P1
    title: "Consistency of reads after writes"
    tests:
      crates/aggregated-api/tests/integration/etcd_replicas.rs:
      - a_write_to_one_replica_can_be_read_immediately_from_the_other
- section: L
  title: "WATCH and WatchList"
  rows:
  - {row: 137, priority: P0, title: "Response framing"}
  - {row: 138, priority: P0, title: "Negotiation/validation errors before the stream"}
  - {row: 139, priority: P0, title: "Start at RV=N"}
  - {row: 140, priority: P0, title: "Start at RV='' or '0'"}
  - {row: 141, priority: P0, title: "410 on too-old RV"}
  - {row: 142, priority: P1, title: "Watch from a future RV"}
  - {row: 143, priority: P0, title: "WatchList request"}
  - {row: 144, priority: P0, title: "If you do not implement WatchList, refuse it"}
  - {row: 145, priority: P1, title: "WatchList validation"}
  - row: 146
    priority: P0
    title: "Bookmarks"
    unchecked: "the bookmark of an idle watch once a minute"
  - {row: 147, priority: P0, title: "Selector transitions"}
  - {row: 148, priority: P0, title: "DELETED event"}
  - row: 149
    priority: P0
    title: "Timeouts"
    unchecked: "the default of 30 to 60 minutes"
  - row: 150
    priority: P1
    title: "Slow consumers"
    tests:
      crates/aggregated-api/tests/stateful/slow_watchers.rs:
      - slow_watchers_expire_and_others_receive_all_events
  - {row: 151, priority: P1, title: "Watch on deleted/absent name, on single object path"}
  - {row: 152, priority: P2, title: "/watch/ prefix"}
  - {row: 153, priority: P1, title: "Table in watch"}
  - row: 154
    priority: P1
    title: "HTTP/2: many concurrent watches on one connection"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - five_hundred_requests_run_at_once_on_one_connection
      - an_http2_response_that_is_not_read_ends_alone
  - row: 155
    priority: P1
    title: "Events on every replica"
    tests:
      crates/aggregated-api/tests/integration/etcd_replicas.rs:
      - a_write_to_one_replica_can_be_read_immediately_from_the_other
      - watches_of_both_replicas_get_the_same_events_after_etcd_was_killed
  - {row: 156, priority: P2, title: "Encoding of status/managedFields in events"}
- section: M
  title: "Create"
  rows:
  - row: 157
    priority: P0
    title: "A create gets 201 and the stored object"
    mayDeviate: true
  - {row: 158, priority: P0, title: "System fields of the client are ignored"}
  - {row: 159, priority: P0, title: "Kind and version are those of the URL"}
  - {row: 160, priority: P0, title: "The namespace is that of the URL"}
  - {row: 161, priority: P0, title: "generateName"}
  - {row: 162, priority: P0, title: "Metadata is validated"}
  - {row: 163, priority: P1, title: "Repeated owner references are removed, with a warning"}
  - {row: 164, priority: P0, title: "A dry run does everything but store"}
  - {row: 165, priority: P1, title: "Options are validated before the body"}
  - {row: 166, priority: P1, title: "A POST to a name gets 405"}
  - row: 167
    priority: P1
    title: "Defaults are set before validation, and unknown fields are dropped"
    unchecked: "defaults that are set when an object is read from the store"
  - row: 168
    priority: P1
    title: "A kind can send its own warnings"
    tests:
      crates/aggregated-api/tests/integration/flunders.rs:
      - warnings_arrive_as_quoted_headers_and_unknown_fields_are_dropped
- section: N
  title: "Update (PUT)"
  rows:
  - {row: 169, priority: P0, title: "A PUT needs the current resourceVersion"}
  - {row: 170, priority: P0, title: "The UID in a PUT is a precondition"}
  - {row: 171, priority: P0, title: "A PUT cannot change identity or system fields"}
  - {row: 172, priority: P0, title: "An update without a change keeps the resourceVersion"}
  - {row: 173, priority: P0, title: "A PUT of a missing object gets 404"}
  - {row: 174, priority: P0, title: "During a deletion, finalizers can only be removed"}
  - {row: 175, priority: P1, title: "The generation counts changes of the spec"}
  - {row: 176, priority: P1, title: "The defaults that are recommended for new APIs"}
  - {row: 177, priority: P1, title: "Object and status are written separately"}
- section: O
  title: "PATCH, server-side apply and managedFields"
  rows:
  - {row: 178, priority: P0, title: "Content types of patches"}
  - {row: 179, priority: P0, title: "A strategic merge patch works or gets 415"}
  - {row: 180, priority: P1, title: "Errors of a JSON patch"}
  - row: 181
    priority: P1
    title: "A patch is retried, unless it has a resourceVersion"
    unchecked: "concurrent patches other than applies"
    tests:
      crates/aggregated-api/tests/integration/apply/requests.rs:
      - of_concurrent_applies_one_creates_and_none_is_lost
  - {row: 182, priority: P1, title: "The result of a patch is the same object, of the same kind"}
  - {row: 183, priority: P0, title: "A patch gets 200, or 201 if an apply creates"}
  - {row: 184, priority: P0, title: "Options and body of an apply"}
  - row: 185
    priority: P0
    title: "An apply merges, removes, shares and conflicts by ownership"
    tests:
      crates/aggregated-api/tests/integration/apply/differential.rs:
      - random_writes_have_the_same_results_as_on_a_custom_resource
  - {row: 186, priority: P1, title: "An apply with an unknown field is refused"}
  - row: 187
    priority: P0
    title: "The format of managedFields"
    tests:
      crates/aggregated-api/tests/integration/apply/differential.rs:
      - random_writes_have_the_same_results_as_on_a_custom_resource
  - row: 188
    priority: P0
    title: "Other writes are recorded in managedFields"
    mayDeviate: true
    tests:
      crates/aggregated-api/tests/integration/apply/differential.rs:
      - random_writes_have_the_same_results_as_on_a_custom_resource
      crates/aggregated-api/tests/integration/apply/requests.rs:
      - tracking_begins_with_the_first_apply_and_times_change_with_the_object
  - {row: 189, priority: P1, title: "Clients can replace and reset managedFields"}
  - row: 190
    priority: P1
    title: "kubectl can move from client-side to server-side apply"
    tests:
      apiserver/tests/integration/control_plane/apply.rs:
      - kubectl_moves_from_client_side_to_server_side_and_keeps_the_labels_of_others
  - row: 191
    priority: P1
    title: "Fields from before the first apply belong to before-first-apply"
    deviation: "fields of an earlier client-side apply belong to kubectl-client-side-apply instead, as if that write had been recorded"
    tests:
      crates/aggregated-api/tests/integration/apply/differential.rs:
      - random_writes_have_the_same_results_as_on_a_custom_resource
  - row: 192
    priority: P1
    title: "An apply merges by the schema"
    tests:
      crates/aggregated-api/tests/integration/apply/differential.rs:
      - random_writes_have_the_same_results_as_on_a_custom_resource
- section: P
  title: "Delete, garbage collection, namespaces and quotas"
  rows:
  - {row: 193, priority: P0, title: "DeleteOptions in the body or the query"}
  - {row: 194, priority: P0, title: "A completed deletion returns a Status with the UID"}
  - row: 195
    priority: P2
    title: "That Status has the resourceVersion of the deletion (after Kubernetes 1.37)"
    deviation: "the Status has no resourceVersion, as up to Kubernetes 1.37"
  - {row: 196, priority: P0, title: "A pending deletion returns the marked object"}
  - {row: 197, priority: P0, title: "Propagation policies set finalizers"}
  - {row: 198, priority: P0, title: "Preconditions of a deletion"}
  - {row: 199, priority: P1, title: "A dry run of a deletion"}
  - {row: 200, priority: P0, title: "The garbage collector finds owners and dependents"}
  - {row: 201, priority: P0, title: "The garbage collector can remove its finalizers"}
  - {row: 202, priority: P1, title: "blockOwnerDeletion"}
  - row: 203
    priority: P0
    title: "The informers of kube-controller-manager sync"
    tests:
      crates/aggregated-api/tests/clients/controllers.rs:
      - garbage_collector_quota_and_namespace_controllers_work
  - {row: 204, priority: P0, title: "Deletion of a collection"}
  - {row: 205, priority: P1, title: "kubectl delete --all"}
  - row: 206
    priority: P0
    title: "The namespace controller can empty a namespace"
    tests:
      crates/aggregated-api/tests/clients/controllers.rs:
      - garbage_collector_quota_and_namespace_controllers_work
  - {row: 207, priority: P1, title: "No object outlives its namespace"}
  - row: 208
    priority: P2
    title: "Read-only resources advertise no deletion"
    tests:
      crates/aggregated-api/tests/integration/computed_resources.rs:
      - discovery_has_only_the_verbs_that_are_implemented
      - computed_objects_can_be_read_and_selected_but_not_watched
  - {row: 209, priority: P1, title: "The quota controller counts the objects"}
- section: Q
  title: "Field validation and warnings"
  rows:
  - {row: 210, priority: P0, title: "fieldValidation is Ignore, Warn or Strict"}
  - {row: 211, priority: P1, title: "Validation includes metadata, YAML and patches"}
  - {row: 212, priority: P0, title: "The format and the budget of Warning headers"}
  - row: 213
    priority: P1
    title: "A deprecated version causes a warning"
    deviation: "a version cannot be marked as deprecated; the lease API has only one"
  - row: 214
    priority: P2
    title: "kubectl can validate with the OpenAPI schema alone"
    unchecked: "OpenAPI declares fieldValidation (row 57), so kubectl leaves the validation to the server"
- section: R
  title: "Table printing and other kubectl behaviour"
  rows:
  - {row: 215, priority: P0, title: "Table response"}
  - {row: 216, priority: P1, title: "Row objects are needed"}
  - {row: 217, priority: P1, title: "Columns"}
  - {row: 218, priority: P1, title: "Empty list"}
  - row: 219
    priority: P1
    title: "Non-listable objects"
    tests:
      crates/aggregated-api/tests/integration/refusals.rs:
      - a_body_without_metadata_has_no_table
  - {row: 220, priority: P1, title: "kubectl resource resolution"}
  - {row: 221, priority: P0, title: "kubectl apply (client side)"}
  - {row: 222, priority: P1, title: "kubectl diff"}
  - {row: 223, priority: P1, title: "kubectl edit"}
  - {row: 224, priority: P1, title: "kubectl wait"}
  - {row: 225, priority: P1, title: "kubectl describe / events"}
  - {row: 226, priority: P1, title: "kubectl label/annotate/patch/scale/set/replace --force"}
  - {row: 227, priority: P1, title: "kubectl get --chunk-size"}
  - {row: 228, priority: P2, title: "kubectl get --raw / proxy"}
  - row: 229
    priority: P2
    title: "Version skew"
    tests:
      crates/aggregated-api/tests/clients/kubectl.rs:
      - kubectl_does_its_work
      - an_older_kubectl_does_its_work
- section: S
  title: "Subresources"
  rows:
  - row: 230
    priority: P0
    title: "/status"
    tests:
      crates/aggregated-api/tests/integration/status_subresource.rs:
      - discovery_and_openapi_have_the_status_subresource
  - row: 231
    priority: P1
    title: "/scale"
    tests:
      crates/aggregated-api/tests/integration/scale_subresource.rs:
      - a_scale_shows_and_sets_the_number_of_replicas
      - discovery_and_openapi_have_the_group_of_the_scale
      crates/aggregated-api/tests/integration/apply/gangs.rs:
      - the_scale_and_the_server_itself_take_fields_from_appliers
  - row: 232
    priority: P1
    title: "Create-verb subresources (eviction/binding/token style)"
    tests:
      crates/aggregated-api/tests/integration/flunders.rs:
      - a_subresource_changes_its_parent_and_returns_its_own_kind
      - the_body_of_a_subresource_is_validated_by_its_schema
  - row: 233
    priority: P2
    title: "Connect subresources (exec/proxy/log style)"
    deviation: "not implemented; the lease API needs none"
  - {row: 234, priority: P2, title: "Arbitrary sub-paths"}
- section: T
  title: "Flow control and limits"
  rows:
  - row: 235
    priority: P1
    title: "At most 400 reads and 200 writes at a time"
    deviation: "the limits are the same, but one user gets only a share of them, so that others are still served"
    tests:
      crates/aggregated-api/tests/integration/refusals.rs:
      - a_user_with_half_of_the_writes_under_way_gets_429_unless_a_master
  - row: 236
    priority: P2
    title: "API Priority and Fairness"
    deviation: "not implemented; kube-apiserver applies it before it forwards a request, and row 235 limits the rest"
  - row: 237
    priority: P1
    title: "Errors that are worth a retry have Retry-After"
    tests:
      crates/aggregated-api/tests/integration/refusals.rs:
      - a_user_with_half_of_the_writes_under_way_gets_429_unless_a_master
      - an_unavailable_store_is_reported_as_server_timeout
      crates/aggregated-api/tests/integration/documents.rs:
      - a_server_responds_with_503_until_it_is_ready_for_the_first_time
  - row: 238
    priority: P1
    title: "The memory of a list is bounded"
    tests:
      crates/aggregated-api/tests/integration/long_lists.rs:
      - objects_are_decoded_off_the_runtime_and_only_when_the_client_reads_them
      - lists_and_watches_that_are_not_read_stop_only_their_user
      crates/aggregated-api/tests/integration/flunders.rs:
      - a_page_reads_only_its_own_objects_from_the_store
      crates/aggregated-api/src/http/filters/in_flight.rs:
      - responses_that_were_not_read_are_limited
- section: U
  title: "Audit, logs and traces"
  rows:
  - row: 239
    priority: P1
    title: "An audit log is optional"
    deviation: "there is no audit log; that of kube-apiserver has the requests without their bodies, under the same audit ID"
  - row: 240
    priority: P2
    title: "W3C trace context"
    deviation: "there is no tracing; the header is ignored"
  - row: 241
    priority: P2
    title: "A log line for each request"
    deviation: "requests are counted in a metric, not logged"
- section: V
  title: "Health, version and metrics"
  rows:
  - row: 242
    priority: P0
    title: "/healthz, /livez and /readyz"
    tests:
      crates/aggregated-api/src/http/health.rs:
      - a_failed_check_affects_only_readyz
  - row: 243
    priority: P0
    title: "/readyz covers store, watches and shutdown; /livez does not need kube-apiserver"
    deviation: "the store is no check of `/readyz`: the server starts after it is loaded, responds with errors while it is unavailable, and ends if it is damaged"
    unchecked: "that `/readyz` fails as soon as the shutdown begins"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - a_server_responds_with_503_until_it_is_ready_for_the_first_time
      apiserver/tests/integration/control_plane/leases.rs:
      - the_process_waits_for_the_api_server_and_readiness_says_so
  - {row: 244, priority: P1, title: "/version"}
  - {row: 245, priority: P2, title: "/ lists the paths"}
  - row: 246
    priority: P1
    title: "/metrics needs permission, and has upstream's names"
    deviation: "of upstream's metrics there is only `apiserver_request_total`, with the labels verb, resource, subresource and code; see [metrics.md](../../docs/reference/metrics.md)"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - metrics_count_requests
  - row: 247
    priority: P2
    title: "/debug/pprof and other debug paths"
    deviation: "they are optional, and not implemented"
- section: W
  title: "Start, shutdown, replicas and rotation"
  rows:
  - row: 248
    priority: P0
    title: "No 404 and no partial discovery during the start"
    tests:
      crates/aggregated-api/tests/integration/documents.rs:
      - a_server_responds_with_503_until_it_is_ready_for_the_first_time
  - row: 249
    priority: P0
    title: "Graceful shutdown"
    unchecked: "the delay between the signal and the closing of the port"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - stopping_finishes_requests_and_lets_watches_end_themselves
      - what_does_not_finish_in_time_is_cut
      - an_idle_kept_alive_connection_does_not_hold_the_stop_up
  - row: 250
    priority: P1
    title: "GOAWAY spreads connections over replicas"
    deviation: "a busy connection stays with its replica; all writes go to the leader anyway"
  - row: 251
    priority: P0
    title: "The serving certificate is reloaded"
    tests:
      crates/aggregated-api/src/server/secure_serving/tests.rs:
      - a_replaced_serving_certificate_is_used_for_new_connections
      crates/runtime-kit/src/tls.rs:
      - the_watch_reloads_at_its_interval_and_ends_at_shutdown
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
  - row: 252
    priority: P1
    title: "The server's own token and CA are read again"
    unchecked: "this is left to the client of kube-rs"
  - row: 253
    priority: P1
    title: "Two replicas, a PodDisruptionBudget, anti-affinity and a priority class"
    deviation: "the default is one replica without a priority class, because more need [etcd](../../docs/operate/store.md#high-availability-with-etcd); then the chart spreads them and adds a PodDisruptionBudget"
    tests:
      apiserver/tests/integration/control_plane/replicas.rs:
      - every_replica_is_ready_and_handles_writes_also_after_the_leader_has_ended
  - row: 254
    priority: P1
    title: "The server survives an outage of kube-apiserver"
    unchecked: "a restart of a real kube-apiserver under a running server"
    tests:
      apiserver/tests/integration/control_plane/leases.rs:
      - the_process_waits_for_the_api_server_and_readiness_says_so
      crates/aggregated-api/src/auth/subject_access_review/tests.rs:
      - a_passing_failure_is_tried_again
      - an_api_server_that_is_silent_costs_ten_seconds_at_most
      crates/aggregated-api/src/auth/delegated/tests.rs:
      - a_token_that_could_not_be_judged_is_not_a_bad_token
  - row: 255
    priority: P1
    title: "The start needs neither the own APIService nor the own CRDs"
    tests:
      apiserver/tests/integration/control_plane/leases.rs:
      - without_the_custom_resources_the_server_is_ready_and_refuses_leases_with_the_cause
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
- section: X
  title: "Packaging, RBAC, storage and network"
  rows:
  - row: 256
    priority: P0
    title: "Roles for the server, and aggregated roles for users"
    tests:
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
      crates/aggregated-api/tests/integration/delegated_auth.rs:
      - clients_are_authenticated_through_the_aggregator_and_directly
  - row: 257
    priority: P0
    title: "The control plane can reach the port"
    unchecked: "this depends on the cluster's firewall; [install.md](../../docs/start/install.md) names the port, and has values for the host's network"
  - row: 258
    priority: P1
    title: "The store has revisions, transactions, history and watches"
    tests:
      crates/aggregated-api/src/store/redb/tests/mod.rs:
      - the_file_backend_fulfils_the_contract_with_a_tiny_event_window
      crates/aggregated-api/tests/integration/etcd_store/mod.rs:
      - the_etcd_backend_keeps_the_contract
      apiserver/tests/integration/control_plane/backups.rs:
      - an_encrypted_store_is_backed_up_in_use_restored_twice_and_moved_to_etcd_and_back
  - row: 259
    priority: P1
    title: "Encryption at rest"
    tests:
      crates/aggregated-api/src/store/transform/encryption/tests.rs:
      - values_are_encrypted_on_disk_and_every_read_decrypts_them
      - keys_can_be_rotated_and_unencrypted_values_are_encrypted
  - row: 260
    priority: P2
    title: "A group-version is either a CRD or an APIService"
    unchecked: "the lease API has a group of its own, which has no CRDs"
  - row: 261
    priority: P2
    title: "An uninstall deletes the APIService first"
    unchecked: "the order of `helm uninstall`"
    tests:
      tests/integration/install.rs:
      - the_installation_works_as_the_docs_say
