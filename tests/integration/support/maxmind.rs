//! Writes small GeoIP databases in the MaxMind DB format 2.0. Such a file has a binary search tree over the bits of an address,
//! a separator, the data that the tree points to, and metadata.

// The format's numbers for the types of fields.
const STRING: u8 = 2;
const UINT16: u8 = 5;
const UINT32: u8 = 6;
const MAP: u8 = 7;
const UINT64: u8 = 9;
const ARRAY: u8 = 11;

/// The number of zero bytes between the search tree and the data.
const SEPARATOR_LENGTH: u8 = 16;
/// The metadata begins after these bytes.
const METADATA_MARKER: &[u8] = b"\xab\xcd\xefMaxMind.com";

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

/// Returns the search tree for one network. It is a chain with one node for each bit of the prefix: that
/// bit leads to the next node, or at the end to the record, and the other bit leads to "no data".
fn search_tree(network: [u8; 4], prefix_length: u32) -> Vec<u8> {
    // A pointer below the number of nodes names a node. That number itself means "no data", and higher ones point behind the tree.
    let node_count = prefix_length;
    let no_data = node_count;
    let first_record = node_count + u32::from(SEPARATOR_LENGTH);
    let bits = u32::from_be_bytes(network);
    let mut tree = Vec::new();
    for depth in 0..node_count {
        let is_last = depth + 1 == node_count;
        let next = if is_last { first_record } else { depth + 1 };
        let is_bit_set = (bits >> (31 - depth)) & 1 == 1;
        // A node has a pointer for the bit 0 and one for the bit 1, of three bytes each.
        let pointers = if is_bit_set {
            [no_data, next]
        } else {
            [next, no_data]
        };
        for pointer in pointers {
            tree.extend(&pointer.to_be_bytes()[1..]);
        }
    }
    tree
}

/// Returns an IPv4 database in which one network has this record.
pub(crate) fn database(
    kind: &str,
    (network, prefix_length): ([u8; 4], u32),
    record: &Value<'_>,
) -> Vec<u8> {
    let mut out = search_tree(network, prefix_length);
    out.resize(out.len() + usize::from(SEPARATOR_LENGTH), 0);
    encode(record, &mut out);
    out.extend(METADATA_MARKER);
    let metadata = Value::Map(&[
        ("binary_format_major_version", Value::Short(2)),
        ("binary_format_minor_version", Value::Short(0)),
        ("build_epoch", Value::Long(1_700_000_000)),
        ("database_type", Value::Text(kind)),
        ("description", Value::Map(&[])),
        ("ip_version", Value::Short(4)),
        ("languages", Value::Texts(&["en"])),
        ("node_count", Value::Number(prefix_length)),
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
