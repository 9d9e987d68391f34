//! Tests of how the server keeps a watch's WebSocket alive and closes it, on a connection in memory.
//!
//! The clock is paused, so it jumps to the next timer whenever both sides wait.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::stream;
use tokio::io::{DuplexStream, duplex};
use tokio::task::JoinHandle;

use super::*;

/// The number of bytes that the connection holds in each direction.
const CONNECTION_BYTES: usize = 1024;

// The close codes of RFC 6455, section 7.4.1.
const NORMAL_CLOSURE: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const INVALID_DATA: u16 = 1007;
const MESSAGE_TOO_BIG: u16 = 1009;
const INTERNAL_ERROR: u16 = 1011;

type Client = WebSocketStream<DuplexStream>;
type Served = JoinHandle<Result<(), WebSocketError>>;

/// Starts a server that sends `events`. Returns its client, and the server's task.
async fn connect(events: EventMessages) -> (Client, Served) {
    let (server, client) = duplex(CONNECTION_BYTES);
    let served = tokio::spawn(async move {
        let limits = Limits::default();
        WatchSocket::new(server, &limits).await.run(events).await
    });
    let client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
    (client, served)
}

fn no_events() -> EventMessages {
    stream::pending().boxed()
}

async fn received_close_code(client: &mut Client) -> u16 {
    let message = client.next().await.unwrap().unwrap();
    let Message::Close(Some(frame)) = message else {
        panic!("{message:?} is no close frame with a code");
    };
    frame.code.into()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_responds_to_pings_stays_and_one_that_has_vanished_does_not() {
    let (mut client, served) = connect(no_events()).await;
    for _ in 0..10 {
        assert!(client.next().await.unwrap().unwrap().is_ping());
        // This sends the pong.
        client.flush().await.unwrap();
    }
    // From here on, the client no longer reads.
    assert!(matches!(served.await.unwrap(), Err(WebSocketError::NoPong)));
}

/// One event with its frame header is larger than the connection holds, so its write never finishes. The server gives up
/// without having fetched a second event.
#[tokio::test(start_paused = true)]
async fn no_events_are_fetched_for_a_client_that_does_not_read() {
    let fetched = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&fetched);
    let events = stream::repeat_with(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        vec![Ok(Message::text("x".repeat(CONNECTION_BYTES)))]
    });
    let (_client, served) = connect(events.boxed()).await;
    let ended = served.await.unwrap();
    assert!(matches!(ended, Err(WebSocketError::NotReading)));
    assert_eq!(fetched.load(Ordering::Relaxed), 1);
}

/// The client reads one event in each `ping_timeout`, so it is silent for much longer than a ping allows. The server does
/// not ping while it has events to send, so the watch reaches its normal end.
#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_every_event_although_it_sends_nothing() {
    let event = Message::text("x".repeat(CONNECTION_BYTES));
    let sent = event.clone();
    let events = stream::repeat_with(move || vec![Ok(sent.clone())]).take(20);
    let (mut client, served) = connect(events.boxed()).await;
    for _ in 0..20 {
        tokio::time::advance(Limits::default().ping_timeout).await;
        assert_eq!(client.next().await.unwrap().unwrap(), event);
    }
    assert_eq!(received_close_code(&mut client).await, NORMAL_CLOSURE);
    served.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn pongs_do_not_pile_up_for_a_client_that_only_writes() {
    let (mut client, served) = connect(no_events()).await;
    let ping = Message::Ping(vec![0; 100].into());
    let mut sent = 0;
    while client.send(ping.clone()).await.is_ok() {
        sent += ping.len();
        // The server stops reading, so the pings can fill only both directions of the connection and its read buffer.
        assert!(sent <= 2 * CONNECTION_BYTES + READ_BUFFER_BYTES);
    }
    let ended = served.await.unwrap();
    assert!(matches!(ended, Err(WebSocketError::NotReading)));
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_too_large_or_malformed_closes_the_socket_with_its_code() {
    let (mut client, served) = connect(no_events()).await;
    let largest = Message::binary(vec![0; MAX_MESSAGE_BYTES]);
    client.send(largest).await.unwrap();
    client.send(Message::Ping(Bytes::new())).await.unwrap();
    assert!(client.next().await.unwrap().unwrap().is_pong());
    let too_large = Message::binary(vec![0; MAX_MESSAGE_BYTES + 1]);
    client.send(too_large).await.unwrap();
    assert_eq!(received_close_code(&mut client).await, MESSAGE_TOO_BIG);
    served.await.unwrap().unwrap();

    let unmasked_text = b"\x81\x01a".as_slice();
    let invalid_utf8 = b"\x81\x81\0\0\0\0\xff".as_slice();
    for (frame, code) in [
        (unmasked_text, PROTOCOL_ERROR),
        (invalid_utf8, INVALID_DATA),
    ] {
        let (mut client, served) = connect(no_events()).await;
        client.get_mut().write_all(frame).await.unwrap();
        assert_eq!(received_close_code(&mut client).await, code);
        served.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_breaks_off_is_not_closed_as_one_that_has_ended() {
    let broken = vec![Err(io::ErrorKind::UnexpectedEof.into())];
    let (mut client, served) = connect(stream::iter([broken]).boxed()).await;
    assert_eq!(received_close_code(&mut client).await, INTERNAL_ERROR);
    served.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_watch_ends_when_the_client_disconnects() {
    let (sender, receiver) = futures::channel::mpsc::unbounded();
    let (client, served) = connect(receiver.boxed()).await;
    drop(client);
    let ended = served.await.unwrap();
    assert!(matches!(ended, Err(WebSocketError::Broken(_))), "{ended:?}");
    assert!(sender.is_closed());
}
