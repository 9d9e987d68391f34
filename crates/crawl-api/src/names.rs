//! API groups, labels, annotations, finalizers and cloud tags. They are part of the API: other programs and
//! stored objects depend on them.

/// The API group of the custom resources.
pub const GROUP: &str = "crawl.example.com";
/// The served version of [`GROUP`].
pub const VERSION: &str = "v1alpha1";
/// Name of the APIService of lease-apiserver.
pub const LEASES_API_SERVICE: &str = "v1alpha1.leases.crawl.example.com";

/// Label of the Proxies of a pool: the name of the pool. The controller ownerReference decides which Proxies belong
/// to a pool. The label is for selectors, and for the adoption of members that have lost their owner.
pub const LABEL_POOL: &str = "crawl.example.com/pool";

/// Label of a lease: a random name of the client process that holds it. That client reports its final request counts before it
/// deletes the lease.
pub const LABEL_CLIENT: &str = "crawl.example.com/client";
/// Label of a lease that ends with its client process: the network namespace in which that process shows that it is alive.
pub const LABEL_NETWORK: &str = "crawl.example.com/network";

/// Finalizer of a managed Proxy. Removed after its instance was deleted.
pub const FINALIZER_INSTANCE: &str = "crawl.example.com/instance";
/// Finalizer of an External Proxy with `auth.perLease`. Removed after its machine was told that all logins have ended.
pub const FINALIZER_LOGINS: &str = "crawl.example.com/logins";

/// Annotation of a Proxy: versioned hash (`v1:…`) of the request that created its instance.
pub const ANNOTATION_SPEC_HASH: &str = "crawl.example.com/spec-hash";
/// Annotation of a Proxy of a pool: versioned hash (`v2:…`) of the fields of its own spec for which its instance was created.
/// It shows whether the member itself was edited, or only its Secrets have changed.
pub const ANNOTATION_INSTANCE_FIELDS_HASH: &str = "crawl.example.com/instance-fields-hash";
/// Annotation of a Proxy: its uid, written with its first [`ANNOTATION_SPEC_HASH`]. A restored copy has another uid.
pub const ANNOTATION_ORIGINAL_UID: &str = "crawl.example.com/original-uid";

/// Annotation of a Proxy of a pool: versioned hash (`v1:…`) of the template fields whose change needs a new
/// instance.
pub const ANNOTATION_TEMPLATE_HASH: &str = "crawl.example.com/template-hash";
/// Annotation of a Proxy of a pool: the template that was last applied to it, as JSON. The pool's controller
/// compares it with the new template, and keeps fields that were changed by hand.
pub const ANNOTATION_APPLIED_TEMPLATE: &str = "crawl.example.com/applied-template";

/// Annotation of a Proxy of a pool: the tokens that the pool's `replaceRequests` had when it was created, as a JSON array.
/// A token identifies a request, and these requests do not apply to this Proxy.
pub const ANNOTATION_REPLACE_TOKENS: &str = "crawl.example.com/replace-tokens";

/// Annotation of a Proxy of a pool: the last `pricePerHour` of its placement. This price is used if the
/// placement is later removed from the pool.
pub const ANNOTATION_PRICE_PER_HOUR: &str = "crawl.example.com/price-per-hour";

/// Annotation of a Proxy of a pool: the `machineType` of the placement in which it was created, if that named one.
pub const ANNOTATION_PLACEMENT_MACHINE_TYPE: &str = "crawl.example.com/placement-machine-type";

/// Annotation of a Proxy of a pool: its line was removed from the pool's list. The pool drains it, and deletes
/// it afterwards.
pub const ANNOTATION_UNLISTED: &str = "crawl.example.com/unlisted";

/// Annotation of a Proxy of a pool: the RFC 3339 time since which the pool has more members than it needs, and has
/// chosen this one for deletion. The proxy gets no new leases, and is deleted when it has none left.
pub const ANNOTATION_SURPLUS_SINCE: &str = "crawl.example.com/surplus-since";
/// Annotation of a surplus Proxy: the RFC 3339 time at which its leases end. The pool sets it shortly before its
/// `surplusTimeoutSeconds` have passed.
pub const ANNOTATION_SURPLUS_DEADLINE: &str = "crawl.example.com/surplus-deadline";

/// Annotation of a Proxy of a pool: why the pool deletes it, such as `MaxAge`. The pool sets it just before the deletion,
/// and the history of the machine takes its cause from there.
pub const ANNOTATION_END_CAUSE: &str = "crawl.example.com/end-cause";

/// Annotation of a Secret with generated credentials: the RFC 3339 time of their last rotation. If missing,
/// they are as old as the Secret.
pub const ANNOTATION_ROTATED_AT: &str = "crawl.example.com/rotated-at";

/// Annotation of a Secret with generated credentials: the UID of their Proxy. Unlike the ownerReference, it
/// survives a restore from a backup.
pub const ANNOTATION_GENERATED_FOR: &str = "crawl.example.com/generated-for";

/// Annotation of the Secret with a copy of an instance's credentials: `NAME/RESOURCE_VERSION` of the Secret that they come from.
pub const ANNOTATION_COPY_OF: &str = "crawl.example.com/copy-of";

/// Annotation of a Secret: the hosts that may receive its credentials, separated by commas.
/// `*.example.com` matches all subdomains of example.com, `*` every host. Managed proxies need `*`.
pub const ANNOTATION_ALLOWED_HOSTS: &str = "crawl.example.com/allowed-hosts";
/// Annotation of the Secret of a pool's member: the endpoint of its line in the list, such as `http://203.0.113.7:3128`.
/// No other endpoint receives the credentials, whatever [`ANNOTATION_ALLOWED_HOSTS`] says.
pub const ANNOTATION_ISSUED_FOR: &str = "crawl.example.com/issued-for";
/// Label of a Secret: `true` if every pool of the namespace may use it as its list of proxies.
pub const LABEL_PROXY_LIST: &str = "crawl.example.com/proxy-list";
/// Label of a Secret: `true` if Proxies may use it as cloud-init.
pub const LABEL_CLOUD_INIT: &str = "crawl.example.com/cloud-init";

/// Prefix of the labels that describe the exit of a proxy. lease-apiserver sets them on ProxyEndpoints from
/// the status of the Proxy, and leases can select by them. On a Proxy they are ignored.
pub const LABELS_EXIT: &str = "exit.crawl.example.com/";
/// Country of the exit, from `status.country`.
pub const LABEL_EXIT_COUNTRY: &str = "exit.crawl.example.com/country";
/// Autonomous system of the exit, from `status.asn`.
pub const LABEL_EXIT_ASN: &str = "exit.crawl.example.com/asn";

/// Cloud tag of an instance: its cluster, identified by the UID of the namespace `kube-system`.
pub const TAG_CLUSTER: &str = "crawl-cluster";
/// Cloud tag of an instance: the UID of its Proxy.
pub const TAG_PROXY_UID: &str = "crawl-proxy-uid";
/// Cloud tag of an instance: the namespace of its Proxy.
pub const TAG_NAMESPACE: &str = "crawl-namespace";
/// Cloud tag of an instance: the name of its Proxy.
pub const TAG_NAME: &str = "crawl-name";
/// Cloud tag of an instance: the value of [`ANNOTATION_SPEC_HASH`], with a dash instead of the colon. If the
/// operator stops before it writes the annotation, it reads the hash from this tag.
pub const TAG_SPEC_HASH: &str = "crawl-spec-hash";
/// Cloud tag of an instance, at providers whose names are not unique: the number of the create that made it.
pub const TAG_ATTEMPT: &str = "crawl-attempt";

/// Annotation of a ProxyPool or Proxy: the RFC 3339 time at which somebody ran `kubectl px resume`. Instances that
/// disappeared or failed earlier no longer keep the operator from creating and replacing others. Other values are
/// ignored.
pub const ANNOTATION_RESUME: &str = "crawl.example.com/resume";

/// Annotation of a ProxyLease: `true` if its name or requestID is random, so that the crawler's next attempt will have
/// another one. The demand of the pool then counts denied attempts as if they had no name and no requestID.
pub const ANNOTATION_RANDOM_ID: &str = "crawl.example.com/random-id";

/// Annotation of an event with the reason `SuccessfulRescale`: the replicas before the change.
pub const ANNOTATION_SCALED_FROM: &str = "autoscale.example.com/from-replicas";
/// Annotation of an event with the reason `SuccessfulRescale`: the replicas after the change.
pub const ANNOTATION_SCALED_TO: &str = "autoscale.example.com/to-replicas";
/// Annotation of an event with the reason `SuccessfulRescale`: the cause of the change, in words.
pub const ANNOTATION_SCALING_CAUSE: &str = "autoscale.example.com/cause";
