//! Takes apart and builds sequences in DER, the encoding of certificates, so that a test can change a certificate.
//!
//! Each element has a header, which is a tag and a length, and then its contents.

/// The elements of a DER sequence, with their headers.
pub(super) fn elements(der: &[u8]) -> Vec<&[u8]> {
    let mut rest = contents(der);
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (element, tail) = rest.split_at(rest.len() - after(rest).len());
        found.push(element);
        rest = tail;
    }
    found
}

/// The lengths of the header and of the contents of a DER element. From 0x80 on, the second byte does not have the length
/// itself, but the number of the bytes that have it.
fn lengths(der: &[u8]) -> (usize, usize) {
    match usize::from(der[1]) {
        short @ 0..0x80 => (2, short),
        long => {
            let octets = &der[2..2 + long - 0x80];
            let length = octets
                .iter()
                .fold(0, |length, &octet| length << 8 | usize::from(octet));
            (2 + octets.len(), length)
        },
    }
}

fn contents(der: &[u8]) -> &[u8] {
    let (header, length) = lengths(der);
    &der[header..header + length]
}

/// The bytes after the first DER element.
fn after(der: &[u8]) -> &[u8] {
    let (header, length) = lengths(der);
    &der[header + length..]
}

/// Encodes a DER sequence, with a length of two bytes.
pub(super) fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    let contents = elements.concat();
    let length = u16::try_from(contents.len()).unwrap().to_be_bytes();
    // 0x30 is the tag of a sequence, and 0x82 announces the two bytes of its length.
    [&[0x30, 0x82], &length[..], &contents].concat()
}
