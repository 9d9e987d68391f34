//! A DNS server (RFC 1035) for tests in an isolated network.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};

pub(crate) const PORT: u16 = 53;

/// The answer for this name does not fit into UDP, so a client has to ask again over TCP.
pub(crate) const NAME_WITH_LONG_ANSWER: &str = "long.example";

const HEADER_LENGTH: usize = 12;
const TYPE_A: u8 = 1;
const TYPE_AAAA: u8 = 28;
/// The flags of a response from a recursive server.
const RESPONSE: u16 = 0x8180;
const TRUNCATED: u16 = 0x0200;
// The fixed fields of an answer. Its name is a pointer to the question, which begins after the header.
const NAME_IN_QUESTION: [u8; 2] = [0xc0, 12];
const CLASS_INTERNET: [u8; 2] = [0, 1];
const NO_TIME_TO_LIVE: [u8; 4] = [0; 4];

/// Names with their addresses.
pub(crate) type Records = &'static [(&'static str, IpAddr)];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp,
    Tcp,
}

/// Starts a server that runs until the process ends.
pub(crate) fn start(ip: IpAddr, records: Records) {
    let socket = UdpSocket::bind((ip, PORT)).unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let response = respond(&query[..length], records, Transport::Udp);
            socket.send_to(&response, client).unwrap();
        }
    });
    let listener = TcpListener::bind((ip, PORT)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut length = [0; 2];
            while stream.read_exact(&mut length).is_ok() {
                let mut query = vec![0; u16::from_be_bytes(length).into()];
                stream.read_exact(&mut query).unwrap();
                let response = respond(&query, records, Transport::Tcp);
                let length = u16::try_from(response.len()).unwrap().to_be_bytes();
                stream.write_all(&length).unwrap();
                stream.write_all(&response).unwrap();
            }
        }
    });
}

/// The question of a query.
struct Question<'a> {
    name: String,
    record_type: u8,
    /// The whole question as it was sent, which a response repeats.
    bytes: &'a [u8],
}

/// Reads the first question of a query. Its name is a list of labels, each after a byte with its length.
fn read_question(query: &[u8]) -> Question<'_> {
    let mut labels = Vec::new();
    let mut position = HEADER_LENGTH;
    while query[position] != 0 {
        let end = position + 1 + usize::from(query[position]);
        labels.push(String::from_utf8_lossy(&query[position + 1..end]));
        position = end;
    }
    // The name ends with a zero. The type and the class follow, with two bytes each.
    Question {
        name: labels.join("."),
        record_type: query[position + 2],
        bytes: &query[HEADER_LENGTH..position + 5],
    }
}

/// Returns the bytes of the name's address, if `records` has one of the requested type.
fn look_up(question: &Question<'_>, records: Records) -> Option<Vec<u8>> {
    let (_, address) = records.iter().find(|(name, _)| *name == question.name)?;
    match (address, question.record_type) {
        (IpAddr::V4(ip), TYPE_A) => Some(ip.octets().to_vec()),
        (IpAddr::V6(ip), TYPE_AAAA) => Some(ip.octets().to_vec()),
        _ => None,
    }
}

/// Builds the response to a query with one question.
fn respond(query: &[u8], records: Records, transport: Transport) -> Vec<u8> {
    let question = read_question(query);
    let is_truncated = question.name == NAME_WITH_LONG_ANSWER && transport == Transport::Udp;
    let address = if is_truncated {
        None
    } else {
        look_up(&question, records)
    };
    let flags = if is_truncated {
        RESPONSE | TRUNCATED
    } else {
        RESPONSE
    };

    // The header has the query's ID, the flags, and the numbers of questions, answers, authority
    // and additional records.
    let mut response = query[..2].to_vec();
    let section_counts = [1, u16::from(address.is_some()), 0, 0];
    response.extend(flags.to_be_bytes());
    response.extend(section_counts.into_iter().flat_map(u16::to_be_bytes));
    response.extend(question.bytes);
    if let Some(address) = address {
        response.extend(NAME_IN_QUESTION);
        response.extend([0, question.record_type]);
        response.extend(CLASS_INTERNET);
        response.extend(NO_TIME_TO_LIVE);
        response.extend(u16::try_from(address.len()).unwrap().to_be_bytes());
        response.extend(address);
    }
    response
}
