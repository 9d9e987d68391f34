//! A client of etcd, with failover and timeouts.
//!
//! When a member does not respond, idempotent calls are sent to the next one. A transaction is sent again only if there
//! was no connection, because otherwise it may have been committed.
//!
//! The crate `etcd-client` hides whether a transaction was sent, which is why we have a client of our own.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::uri::PathAndQuery;
use runtime_kit::clock::SystemClock;
use runtime_kit::reloading_file::{RELOAD_INTERVAL, ReloadingFile};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::Options;
use super::members::{self, Member};
use super::wire::{
    CompactionRequest, CompactionResponse, RangeRequest, RangeResponse, ResponseHeader,
    StatusRequest, StatusResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use crate::store::Error;

/// The number of commands that can be queued on a watch.
const WATCH_COMMANDS: usize = 16;

/// Why a call failed.
#[derive(Debug)]
pub(super) enum EtcdError {
    /// The revision has been compacted.
    Compacted,
    /// The revision does not exist yet.
    Future,
    Other(Error),
}

impl From<EtcdError> for Error {
    fn from(failure: EtcdError) -> Self {
        match failure {
            EtcdError::Compacted => unavailable("etcd was compacted during the request"),
            EtcdError::Future => unavailable("etcd has not reached a revision it had reported"),
            EtcdError::Other(error) => error,
        }
    }
}

pub(super) fn unavailable(message: impl Into<String>) -> Error {
    Error::Unavailable {
        message: message.into(),
        source: None,
    }
}

/// The request of a gRPC call that has a single response, unlike a watch.
pub(super) trait Call: prost::Message + Clone + 'static {
    type Response: prost::Message + Default + HasHeader + 'static;
    const PATH: &'static str;
    /// Whether the call can be sent again after a lost response.
    const IDEMPOTENT: bool;
}

pub(super) trait HasHeader {
    fn header(&self) -> Option<ResponseHeader>;
}

macro_rules! calls {
    ($($request:ty => $response:ty, $path:literal, $idempotent:literal;)+) => {
        $(impl Call for $request {
            type Response = $response;
            const PATH: &'static str = $path;
            const IDEMPOTENT: bool = $idempotent;
        }
        impl HasHeader for $response {
            fn header(&self) -> Option<ResponseHeader> {
                self.header
            }
        })+
    };
}

// Each line has the request, its response, the gRPC path, and whether the call is idempotent.
calls! {
    RangeRequest => RangeResponse, "/etcdserverpb.KV/Range", true;
    TxnRequest => TxnResponse, "/etcdserverpb.KV/Txn", false;
    CompactionRequest => CompactionResponse, "/etcdserverpb.KV/Compact", true;
    StatusRequest => StatusResponse, "/etcdserverpb.Maintenance/Status", true;
}

/// Connections to the members of one etcd cluster. They are opened when they are first used.
pub(super) struct Client {
    /// The members of the cluster. They are replaced when the TLS files change.
    /// Calls and watches that have begun keep their connections.
    members: Arc<ReloadingFile<Vec<Member>, Error>>,
    _reloading: Option<AbortOnDropHandle<()>>,
    /// The index of the member that gets the calls. It rises at each failure, and counts modulo the number of members.
    current: AtomicUsize,
    timeout: Duration,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.members.current().iter().map(|member| &member.url))
            .finish()
    }
}

/// An open watch.
pub(super) struct WatchStream {
    pub(super) commands: mpsc::Sender<WatchRequest>,
    pub(super) responses: Streaming<WatchResponse>,
}

impl Client {
    /// Reads the TLS files and checks the endpoints, without connecting.
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        let files: Vec<_> = options.tls.iter().flat_map(members::tls_files).collect();
        let owned = options.clone();
        let members = ReloadingFile::open(files, move || members::connect(&owned))?;
        let reloading = if options.tls.is_some() {
            let watch = Arc::clone(&members).watch(RELOAD_INTERVAL, SystemClock::shared());
            Some(AbortOnDropHandle::new(tokio::spawn(watch)))
        } else {
            None
        };
        Ok(Self {
            members,
            _reloading: reloading,
            current: AtomicUsize::new(0),
            timeout: options.timeout,
        })
    }

    /// Longest time a call takes.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The member that gets the next call, and its index for [`Self::use_next`].
    fn member<'a>(&self, members: &'a [Member]) -> (usize, Option<&'a Member>) {
        let index = self.current.load(Ordering::Relaxed);
        (index, members.get(index % members.len()))
    }

    /// Uses the next member from now on, unless another call has already switched to it.
    fn use_next(&self, index: usize) {
        self.current.fetch_max(index + 1, Ordering::Relaxed);
    }

    /// Sends a request and waits for the response. If a member fails, the next one is tried, as far as that is safe. For
    /// an idempotent call, the timeout is divided among the members.
    pub(super) async fn call<C: Call>(&self, request: C) -> Result<C::Response, EtcdError> {
        let members = self.members.current();
        let tries = members.len();
        let timeout = if C::IDEMPOTENT {
            self.timeout / u32::try_from(tries).unwrap_or(1)
        } else {
            self.timeout
        };
        let mut last_error = None;
        for _ in 0..tries {
            let (index, member) = self.member(&members);
            let Some(member) = member else { break };
            let sent = unary(member.calls.clone(), request.clone());
            let status = match tokio::time::timeout(timeout, sent).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no response within {timeout:?}")),
            };
            let failed = match classify_error(status, &member.url) {
                ErrorClass::Permanent(failure) => return Err(failure),
                ErrorClass::TryNextMember(failed) => failed,
            };
            self.use_next(index);
            let may_send_again = C::IDEMPOTENT || failed.unsent;
            last_error = Some(failed.error);
            if !may_send_again {
                break;
            }
        }
        Err(EtcdError::Other(last_error.unwrap_or_else(|| {
            unavailable("no etcd endpoint is configured")
        })))
    }

    /// Opens a stream for one watch and sends its first command. After an error, the next call uses another member.
    pub(super) async fn watch(&self, first: WatchRequest) -> Result<WatchStream, Error> {
        let members = self.members.current();
        let (index, member) = self.member(&members);
        let Some(member) = member else {
            return Err(unavailable("no etcd endpoint is configured"));
        };
        let (commands, queue) = mpsc::channel(WATCH_COMMANDS);
        let opening = async {
            // Cannot fail: the queue is new and empty.
            drop(commands.try_send(first));
            let mut request = Request::new(ReceiverStream::new(queue));
            require_leader(&mut request);
            let mut grpc = Grpc::new(member.watches.clone()).max_decoding_message_size(usize::MAX);
            ready(&mut grpc).await?;
            let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
            let codec: ProstCodec<WatchRequest, WatchResponse> = ProstCodec::default();
            grpc.streaming(request, path, codec).await
        };
        let status = match tokio::time::timeout(self.timeout, opening).await {
            Ok(Ok(response)) => {
                return Ok(WatchStream {
                    commands,
                    responses: response.into_inner(),
                });
            },
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded(format!("no response within {:?}", self.timeout)),
        };
        self.use_next(index);
        Err(match classify_error(status, &member.url) {
            ErrorClass::Permanent(failure) => failure.into(),
            ErrorClass::TryNextMember(failed) => failed.error,
        })
    }

    /// Uses the next member from now on, because the stream of a watch has ended.
    pub(super) fn use_next_for_watches(&self) {
        self.use_next(self.current.load(Ordering::Relaxed));
    }
}

/// Tells etcd to refuse the request if the member has no leader. A member that is cut off from its cluster would
/// otherwise respond with old data.
fn require_leader<T>(request: &mut Request<T>) {
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
}

async fn ready(grpc: &mut Grpc<Channel>) -> Result<(), Status> {
    grpc.ready()
        .await
        .map_err(|error| Status::from_error(error.into()))
}

async fn unary<C: Call>(channel: Channel, message: C) -> Result<C::Response, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    ready(&mut grpc).await?;
    let mut request = Request::new(message);
    require_leader(&mut request);
    let codec: ProstCodec<C, C::Response> = ProstCodec::default();
    let response = grpc
        .unary(request, PathAndQuery::from_static(C::PATH), codec)
        .await?;
    Ok(response.into_inner())
}

/// Whether it is worth asking another member after an error.
enum ErrorClass {
    /// Every member would return this error, and nothing was changed.
    Permanent(EtcdError),
    /// Another member may succeed. It is unknown whether the call was executed.
    TryNextMember(MemberFailure),
}

/// A call that one member did not answer.
struct MemberFailure {
    error: Error,
    /// The request was certainly not sent.
    unsent: bool,
}

/// Converts an error of the member at `url`. Many of etcd's errors can only be told apart by their texts.
fn classify_error(status: Status, url: &str) -> ErrorClass {
    let text = status.message();
    let code = status.code();
    let is = |expected_code: Code, phrase: &str| code == expected_code && text.contains(phrase);
    if is(Code::OutOfRange, "has been compacted") {
        return ErrorClass::Permanent(EtcdError::Compacted);
    }
    if is(Code::OutOfRange, "future revision") {
        return ErrorClass::Permanent(EtcdError::Future);
    }
    if is(Code::ResourceExhausted, "database space exceeded") {
        return ErrorClass::Permanent(EtcdError::Other(Error::NoSpace));
    }
    if is(Code::InvalidArgument, "too large") || is(Code::InvalidArgument, "too many") {
        let message = format!("{text}; start etcd with at least its default limits");
        return ErrorClass::Permanent(EtcdError::Other(Error::Limit(message)));
    }
    if code == Code::DataLoss {
        return ErrorClass::Permanent(EtcdError::Other(Error::Corrupt(text.to_owned())));
    }
    let is_access_denied = matches!(code, Code::PermissionDenied | Code::Unauthenticated)
        || is(Code::InvalidArgument, "user name is empty")
        || is(Code::FailedPrecondition, "user name not found");
    if is_access_denied {
        return ErrorClass::Permanent(EtcdError::Other(unavailable(format!(
            "etcd at {url} denied access ({text}). The common name of the client certificate must be a user of etcd \
             with the role root: etcdctl user grant-role NAME root"
        ))));
    }
    let unsent = is_connect_error(&status);
    let message = if unsent {
        format!("no connection to etcd at {url}")
    } else {
        format!("etcd at {url} did not respond to the call")
    };
    ErrorClass::TryNextMember(MemberFailure {
        error: Error::Unavailable {
            message,
            source: Some(status.into()),
        },
        unsent,
    })
}

/// Whether no connection could be made.
fn is_connect_error(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
