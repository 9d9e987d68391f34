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

/// Builds the response to a query with one question. It has the name's address if `records` has one
/// of the requested type.
fn respond(query: &[u8], records: Records, transport: Transport) -> Vec<u8> {
    let mut labels = Vec::new();
    let mut position = HEADER_LENGTH;
    while query[position] != 0 {
        let end = position + 1 + usize::from(query[position]);
        labels.push(String::from_utf8_lossy(&query[position + 1..end]));
        position = end;
    }
    let name = labels.join(".");
    // The name ends with a zero. The type and the class follow, with two bytes each.
    let record_type = query[position + 2];
    let question = &query[HEADER_LENGTH..position + 5];

    let is_truncated = name == NAME_WITH_LONG_ANSWER && transport == Transport::Udp;
    let record = records.iter().find(|(known, _)| *known == name);
    let address = match (record, record_type) {
        _ if is_truncated => None,
        (Some((_, IpAddr::V4(ip))), TYPE_A) => Some(ip.octets().to_vec()),
        (Some((_, IpAddr::V6(ip))), TYPE_AAAA) => Some(ip.octets().to_vec()),
        _ => None,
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
    response.extend(question);
    if let Some(address) = address {
        // A pointer to the name in the question, the type, the class IN, and a time to live of zero.
        response.extend([0xc0, 12, 0, record_type, 0, 1, 0, 0, 0, 0]);
        response.extend(u16::try_from(address.len()).unwrap().to_be_bytes());
        response.extend(address);
    }
    response
}
