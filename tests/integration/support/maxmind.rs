//! Writes small GeoIP databases in the MaxMind DB format 2.0. Such a file has a binary search tree over the bits of an address,
//! a separator, the data that the tree points to, and metadata.

// The format's numbers for the types of fields.
const STRING: u8 = 2;
const UINT16: u8 = 5;
const UINT32: u8 = 6;
const MAP: u8 = 7;
const UINT64: u8 = 9;
const ARRAY: u8 = 11;

/// A field of the data or the metadata.
pub(crate) enum Value<'a> {
    Text(&'a str),
    Short(u16),
    Number(u32),
    Long(u64),
    Map(&'a [(&'a str, Self)]),
    Texts(&'a [&'a str]),
}

/// Writes the control byte, which has the type and the size of the next field. A type above 7 takes a second byte.
fn control(kind: u8, size: usize, out: &mut Vec<u8>) {
    let size = u8::try_from(size).unwrap();
    assert!(size < 29, "a larger size needs more bytes");
    if kind < 8 {
        out.push(kind << 5 | size);
    } else {
        out.extend([size, kind - 7]);
    }
}

fn encode(value: &Value<'_>, out: &mut Vec<u8>) {
    match value {
        Value::Text(text) => {
            control(STRING, text.len(), out);
            out.extend(text.as_bytes());
        },
        Value::Short(number) => {
            control(UINT16, 2, out);
            out.extend(number.to_be_bytes());
        },
        Value::Long(number) => {
            control(UINT64, 8, out);
            out.extend(number.to_be_bytes());
        },
        Value::Number(number) => {
            control(UINT32, 4, out);
            out.extend(number.to_be_bytes());
        },
        Value::Map(pairs) => {
            control(MAP, pairs.len(), out);
            for (key, value) in *pairs {
                encode(&Value::Text(key), out);
                encode(value, out);
            }
        },
        Value::Texts(texts) => {
            control(ARRAY, texts.len(), out);
            for text in *texts {
                encode(&Value::Text(text), out);
            }
        },
    }
}

/// Returns an IPv4 database in which one network has this record. `nodes` is the length of the
/// network's prefix, and so the number of nodes in the search tree.
pub(crate) fn database(
    kind: &str,
    (network, nodes): ([u8; 4], u32),
    record: &Value<'_>,
) -> Vec<u8> {
    let bits = u32::from_be_bytes(network);
    let mut out = Vec::new();
    // Each node has two pointers of three bytes, for the bits 0 and 1. A pointer that equals `nodes` means "no data".
    for depth in 0..nodes {
        let next = if depth + 1 == nodes {
            nodes + 16 // the first record of the data
        } else {
            depth + 1
        };
        let is_bit_set = bits >> (31 - depth) & 1 == 1;
        let pointers = if is_bit_set {
            [nodes, next]
        } else {
            [next, nodes]
        };
        for pointer in pointers {
            out.extend(&pointer.to_be_bytes()[1..]);
        }
    }
    out.extend([0; 16]);
    encode(record, &mut out);
    out.extend(b"\xab\xcd\xefMaxMind.com");
    let metadata = Value::Map(&[
        ("binary_format_major_version", Value::Short(2)),
        ("binary_format_minor_version", Value::Short(0)),
        ("build_epoch", Value::Long(1_700_000_000)),
        ("database_type", Value::Text(kind)),
        ("description", Value::Map(&[])),
        ("ip_version", Value::Short(4)),
        ("languages", Value::Texts(&["en"])),
        ("node_count", Value::Number(nodes)),
        ("record_size", Value::Short(24)),
    ]);
    encode(&metadata, &mut out);
    out
}

/// Returns a database with one network and its country.
pub(crate) fn in_country(network: ([u8; 4], u32), country: &str) -> Vec<u8> {
    let code = [("iso_code", Value::Text(country))];
    let record = Value::Map(&[("country", Value::Map(&code))]);
    database("GeoLite2-Country", network, &record)
}
