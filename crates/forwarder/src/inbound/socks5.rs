//! The server's side of SOCKS5 (RFC 1928), with user name and password (RFC 1929).

use std::net::IpAddr;

use super::{Inbound, Parsed, Protocol, Stop};
use crate::destination::Destination;
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::user::{Access, Selection};

pub(super) const VERSION: u8 = 5;

// The version of the password messages, and the statuses in their replies.
const PASSWORD_VERSION: u8 = 1;
const PASSWORD_ACCEPTED: u8 = 0;
const PASSWORD_REFUSED: u8 = 1;

// The methods of authentication.
const NO_AUTH: u8 = 0;
const PASSWORD: u8 = 2;
const NO_METHOD: u8 = 0xff;

// The only supported command, and the types of addresses.
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const DOMAIN: u8 = 3;
const IPV6: u8 = 4;

// The causes by which a refusal gets a reply code of its own.
const UNKNOWN_COMMAND: &str = "UnknownCommand";
const UNKNOWN_ADDRESS_TYPE: &str = "UnknownAddressType";

// The reply codes of RFC 1928, section 6.
const SUCCEEDED: u8 = 0;
const GENERAL_FAILURE: u8 = 1;
const NOT_ALLOWED: u8 = 2;
const HOST_UNREACHABLE: u8 = 4;
const TTL_EXPIRED: u8 = 6;
const COMMAND_NOT_SUPPORTED: u8 = 7;
const ADDRESS_TYPE_NOT_SUPPORTED: u8 = 8;

pub(super) const SUCCESS: [u8; 10] = reply(SUCCEEDED);

/// The message that the client waits for an answer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Greeting,
    Password,
    Request,
}

/// Returns the reply to a request. It names 0.0.0.0:0 as the bound address.
const fn reply(code: u8) -> [u8; 10] {
    [VERSION, code, 0, IPV4, 0, 0, 0, 0, 0, 0]
}

/// Returns the message that refuses a client at this step. SOCKS5 has only a code, so the reason is in the log.
pub(super) fn refusal(step: Step, refusal: &ForwarderRefusal) -> Vec<u8> {
    match step {
        Step::Greeting => vec![VERSION, NO_METHOD],
        Step::Password => vec![PASSWORD_VERSION, PASSWORD_REFUSED],
        Step::Request => reply(reply_code(refusal)).into(),
    }
}

fn reply_code(refusal: &ForwarderRefusal) -> u8 {
    if refusal.is_about_host() || refusal.is_blocked() {
        NOT_ALLOWED
    } else if refusal.kind == RefusalKind::TargetUnreachable {
        HOST_UNREACHABLE
    } else if refusal.kind == RefusalKind::TargetTimeout {
        TTL_EXPIRED
    } else if refusal.has_cause(UNKNOWN_COMMAND) {
        COMMAND_NOT_SUPPORTED
    } else if refusal.has_cause(UNKNOWN_ADDRESS_TYPE) {
        ADDRESS_TYPE_NOT_SUPPORTED
    } else {
        GENERAL_FAILURE
    }
}

/// Takes a client through greeting, password and request. Returns what its user name selects, and where it wants to go.
pub(super) async fn read_request(
    inbound: &mut Inbound,
    access: Access<'_>,
) -> Result<(Selection, Destination), Stop> {
    inbound.protocol = Protocol::Socks5(Step::Greeting);
    let methods = inbound.read(parse_greeting).await?;
    let selection = if methods.contains(&PASSWORD) {
        inbound.write(&[VERSION, PASSWORD]).await?;
        inbound.protocol = Protocol::Socks5(Step::Password);
        let (user, password) = inbound.read(parse_password).await?;
        let selection = access.of_user(&user, &password)?;
        inbound
            .write(&[PASSWORD_VERSION, PASSWORD_ACCEPTED])
            .await?;
        selection
    } else if methods.contains(&NO_AUTH) && !access.needs_user() {
        inbound.write(&[VERSION, NO_AUTH]).await?;
        access.anonymous()?
    } else {
        let text = "a SOCKS5 client must send a user name and a password, or use the port without authentication";
        return Err(RefusalKind::InvalidUserName.because(text).into());
    };
    inbound.protocol = Protocol::Socks5(Step::Request);
    Ok((selection, inbound.read(parse_request).await?))
}

/// Splits off a field that begins with its length.
fn field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first()?;
    rest.split_at_checked(usize::from(*length))
}

/// Checks the version of a message, and returns what follows it. That is empty if nothing has arrived.
fn after_version(bytes: &[u8], version: u8) -> Result<&[u8], ForwarderRefusal> {
    match bytes.split_first() {
        Some((first, _)) if *first != version => {
            Err(RefusalKind::InvalidRequest.because("a SOCKS5 message has a wrong version"))
        },
        Some((_, rest)) => Ok(rest),
        None => Ok(bytes),
    }
}

fn parse_greeting(bytes: &[u8]) -> Parsed<Vec<u8>> {
    let methods = field(after_version(bytes, VERSION)?);
    Ok(methods.map(|(methods, rest)| (methods.to_vec(), bytes.len() - rest.len())))
}

fn parse_password(bytes: &[u8]) -> Parsed<(Vec<u8>, Vec<u8>)> {
    let user = field(after_version(bytes, PASSWORD_VERSION)?);
    Ok(user.and_then(|(user, rest)| {
        let (password, rest) = field(rest)?;
        Some(((user.to_vec(), password.to_vec()), bytes.len() - rest.len()))
    }))
}

fn parse_request(bytes: &[u8]) -> Parsed<Destination> {
    let [command, _, address_type, rest @ ..] = after_version(bytes, VERSION)? else {
        return Ok(None);
    };
    if *command != CONNECT {
        return Err(RefusalKind::InvalidRequest
            .because("SOCKS5 has only CONNECT here, not BIND or UDP")
            .with_cause(UNKNOWN_COMMAND));
    }
    let host = match *address_type {
        IPV4 => rest
            .split_first_chunk::<4>()
            .map(|(ip, rest)| (IpAddr::from(*ip).to_string(), rest)),
        IPV6 => rest
            .split_first_chunk::<16>()
            .map(|(ip, rest)| (IpAddr::from(*ip).to_string(), rest)),
        DOMAIN => {
            field(rest).map(|(name, rest)| (String::from_utf8_lossy(name).into_owned(), rest))
        },
        _ => {
            return Err(RefusalKind::InvalidRequest
                .because("the SOCKS5 address has an unknown type")
                .with_cause(UNKNOWN_ADDRESS_TYPE));
        },
    };
    let Some((host, [high, low, rest @ ..])) = host else {
        return Ok(None);
    };
    let to = Destination::new(&host, u16::from_be_bytes([*high, *low]))?;
    Ok(Some((to, bytes.len() - rest.len())))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use proptest::prelude::*;

    use super::*;

    fn with_length(bytes: &[u8]) -> Vec<u8> {
        [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
    }

    /// Asserts that each beginning of the message is incomplete, and that the whole message is parsed without the bytes in
    /// `more`.
    fn assert_parses<T: PartialEq + Debug>(
        parse: fn(&[u8]) -> Parsed<T>,
        message: &[u8],
        more: &[u8],
        expected: T,
    ) {
        for end in 0..message.len() {
            assert_eq!(parse(&message[..end]), Ok(None));
        }
        assert_eq!(
            parse(&[message, more].concat()),
            Ok(Some((expected, message.len())))
        );
    }

    fn bytes(max: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 0..=max)
    }

    #[test]
    fn other_commands_and_address_types_get_the_codes_of_the_rfc() {
        // A request begins with the version, the command, a reserved byte and the type of the address.
        for (request, code) in [
            ([5, 2, 0, 1], 7), // The command BIND is not supported.
            ([5, 3, 0, 1], 7), // Neither is UDP ASSOCIATE.
            ([5, 1, 0, 9], 8), // The address type 9 is not supported.
            ([4, 1, 0, 1], 1), // Version 4 is a general failure.
        ] {
            assert_eq!(
                refusal(Step::Request, &parse_request(&request).unwrap_err())[..2],
                [5, code]
            );
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn greetings_and_passwords_are_read_to_their_last_byte(user in bytes(255), password in bytes(255), more in bytes(9)) {
            assert_parses(parse_greeting, &[vec![5], with_length(&user)].concat(), &more, user.clone());
            let message = [vec![1], with_length(&user), with_length(&password)].concat();
            assert_parses(parse_password, &message, &more, (user, password));
        }

        #[test]
        fn requests_are_read_to_their_last_byte(ip: IpAddr, name in "[a-z]{1,60}\\.example", port in 1_u16.., more in bytes(9)) {
            let address = match ip {
                IpAddr::V4(ip) => [&[1][..], &ip.octets()].concat(),
                IpAddr::V6(ip) => [&[4][..], &ip.octets()].concat(),
            };
            for (address, host) in [(address, ip.to_string()), ([vec![3], with_length(name.as_bytes())].concat(), name)] {
                let message = [&[5, 1, 0][..], &address, &port.to_be_bytes()].concat();
                assert_parses(parse_request, &message, &more, Destination::new(&host, port).unwrap());
            }
        }

        #[test]
        fn no_name_can_change_the_request_to_the_proxy(name in "[a.:/@ \r\n\0%ü]{0,4}") {
            let message = [&[5, 1, 0, 3][..], &with_length(name.as_bytes()), &[0, 80]].concat();
            if let Ok(parsed) = parse_request(&message) {
                let target = parsed.unwrap().0.target.to_string();
                prop_assert!(target.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte)));
            }
        }
    }
}
