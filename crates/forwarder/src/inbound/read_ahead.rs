//! Looks for a known block page in a response of plain HTTP, without holding up a download or a stream.
//!
//! A slow body is not checked.

mod decompress;

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use lease_client::BlockName;

use self::decompress::decompress;
use crate::block_table::MAX_BODY_BYTES;
use crate::blocks::{find_block, needs_body};

/// The longest time for which a response is held back if it has announced a small body.
const SMALL_BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a response without a length is held back, which may be a stream.
const STREAM_TIMEOUT: Duration = Duration::from_millis(250);

/// The body of a response, whose start may have been read already.
pub(super) struct ReadAhead {
    /// The name of the block page, if the response is one.
    pub(super) block: Option<BlockName>,
    /// The frames that were read ahead, and have not been passed on yet.
    frames: VecDeque<Frame<Bytes>>,
    /// The error that has ended the reading. It is passed on after the frames.
    error: Option<hyper::Error>,
    /// Whether hyper has had a chance to send what came before the error.
    has_yielded: bool,
    /// The unread part of the body, or `None` if the body has ended.
    rest: Option<Incoming>,
}

impl ReadAhead {
    pub(super) fn new(body: Incoming) -> Self {
        Self {
            block: None,
            frames: VecDeque::new(),
            error: None,
            has_yielded: false,
            rest: Some(body),
        }
    }

    fn data(&self) -> impl Iterator<Item = &Bytes> {
        self.frames.iter().filter_map(Frame::data_ref)
    }

    /// Returns the whole body, unless it is large, slow or broken.
    pub(super) async fn read_if_small(&mut self) -> Option<Vec<u8>> {
        if self.error.is_some() {
            return None;
        }
        let limit = match self.size_hint().exact().map(usize::try_from) {
            None => STREAM_TIMEOUT,
            Some(Ok(1..=MAX_BODY_BYTES)) => SMALL_BODY_TIMEOUT,
            Some(_) => return None,
        };
        let read = async {
            let mut length = 0;
            while let Some(frame) = self.rest.as_mut()?.frame().await {
                let frame = match frame {
                    Ok(frame) => frame,
                    Err(error) => {
                        self.error = Some(error);
                        return None;
                    },
                };
                length += frame.data_ref().map_or(0, Bytes::len);
                self.frames.push_back(frame);
                if length > MAX_BODY_BYTES {
                    return None;
                }
            }
            self.rest = None;
            Some(())
        };
        tokio::time::timeout(limit, read).await.ok()??;
        Some(self.data().map(Bytes::as_ref).collect::<Vec<_>>().concat())
    }
}

/// Sets [`ReadAhead::block`]. The client still gets the body exactly as the site has sent it.
pub(super) async fn look_for_block(response: Response<ReadAhead>) -> Response<ReadAhead> {
    let (head, mut body) = response.into_parts();
    let status = head.status.as_u16();
    let headers = &head.headers;
    let mut whole = None;
    if needs_body(status, headers) {
        whole = body.read_if_small().await;
    }
    let whole = whole.and_then(|whole| decompress(whole, headers));
    body.block = find_block(status, headers, &whole.unwrap_or_default());
    Response::from_parts(head, body)
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if let Some(frame) = self.frames.pop_front() {
            return Poll::Ready(Some(Ok(frame)));
        }
        if self.error.is_some() {
            if self.has_yielded {
                return Poll::Ready(self.error.take().map(Err));
            }
            self.has_yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let rest = self.rest.as_mut();
        rest.map_or(Poll::Ready(None), |rest| Pin::new(rest).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty()
            && self.error.is_none()
            && self.rest.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let read = u64::try_from(self.data().map(Bytes::len).sum::<usize>()).unwrap_or_default();
        let mut hint = SizeHint::new();
        match self.rest.as_ref().and_then(|it| it.size_hint().exact()) {
            Some(rest) => hint.set_exact(read.saturating_add(rest)),
            None => hint.set_lower(read),
        }
        hint
    }
}

#[cfg(test)]
pub(super) mod tests {
    use http_body_util::Empty;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const IMPERVA: &str = r#"<html><iframe src="/_Incapsula_Resource?CWUDNSAI=9"></iframe></html>"#;

    /// Returns the response with this head, which begins at the status, and this start of a body. It also returns the
    /// site's end of the connection.
    pub(crate) async fn receive_unread(
        head: &str,
        start: &[u8],
    ) -> (Response<ReadAhead>, DuplexStream) {
        let (ours, mut site) = tokio::io::duplex(4 * MAX_BODY_BYTES);
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(ours));
        let (mut sender, driver) = handshake.await.unwrap();
        tokio::spawn(driver);
        let response = sender.send_request(http::Request::new(Empty::<Bytes>::new()));
        site.read_u8().await.unwrap();
        let head = format!("HTTP/1.1 {head}\r\n\r\n");
        site.write_all(&[head.as_bytes(), start].concat())
            .await
            .unwrap();
        (response.await.unwrap().map(ReadAhead::new), site)
    }

    /// Returns the body of a page after the search for a block.
    async fn receive(headers: &str, start: &[u8]) -> (ReadAhead, DuplexStream) {
        let (response, site) = receive_unread(&format!("200 OK\r\n{headers}"), start).await;
        (look_for_block(response).await.into_body(), site)
    }

    fn chunk(text: &str) -> String {
        format!("{:x}\r\n{text}\r\n", text.len())
    }

    #[tokio::test]
    async fn a_stream_is_passed_on_before_its_end_and_is_no_block() {
        let (mut body, mut site) =
            receive("Transfer-Encoding: chunked", chunk(IMPERVA).as_bytes()).await;
        assert_eq!(body.block, None);
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            IMPERVA
        );
        site.write_all((chunk("more") + &chunk("")).as_bytes())
            .await
            .unwrap();
        assert_eq!(body.collect().await.unwrap().to_bytes(), "more");
    }

    #[tokio::test]
    async fn a_broken_body_stays_broken() {
        let broken = chunk(IMPERVA) + "no size\r\n";
        let (mut body, _site) = receive("Transfer-Encoding: chunked", broken.as_bytes()).await;
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            IMPERVA
        );
        assert!(body.collect().await.is_err());
    }
}
