//! Tests of the parser of lists, with the formats that vendors export.
//!
//! In the examples, `§` stands for a part that the test fills in.

use std::path::Path;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// Parses a file, and returns its proxies as `URL user password`, followed by its errors.
fn read_as(file: impl AsRef<[u8]>, scheme: Scheme) -> Vec<String> {
    let List {
        proxies, unused, ..
    } = parse(file.as_ref(), scheme);
    let proxies = proxies.iter().map(|(_, listed)| match &listed.credentials {
        Some(login) => format!("{} {} {}", listed.endpoint, login.username, login.password),
        None => listed.endpoint.to_string(),
    });
    proxies
        .chain(unused.iter().map(ToString::to_string))
        .collect()
}

/// Like [`read_as`], with HTTP as the default scheme.
fn read(file: impl AsRef<[u8]>) -> Vec<String> {
    read_as(file, Scheme::Http)
}

#[test]
fn each_sample_file_has_its_two_proxies() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/samples");
    let files: Vec<_> = folder
        .read_dir()
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|file| file.extension().is_some())
        .collect();
    assert_eq!(files.len(), 15);
    for file in files {
        let (scheme, login) = match file.file_stem().unwrap().to_str().unwrap() {
            "host-port" => ("http", ""),
            "host-port-user-pass" => ("http", " me p%41ss"),
            "socks5h" => ("socks5", " me secret"),
            _ => ("http", " me secret"),
        };
        let expected = [1, 2].map(|host| format!("{scheme}://127.8.0.{host}:18128{login}"));
        assert_eq!(read(std::fs::read(&file).unwrap()), expected, "{file:?}");
    }
}

#[test]
fn all_notations_mean_the_same_proxy() {
    for host in ["203.0.113.7", "gate.vendor.example", "[2001:db8::7]"] {
        for file in [
            "\u{feff}# bought in May\r\n\r\n  HTTP://me:secret@§:80/  \r\n",
            "me:secret:§:80",
            "§:80@me:secret",
            "http://§:80@me:secret",
            "'§:80:me:secret',",
            "http://me:secret@§:80;",
            "§:80:me:secret\t// Berlin",
            "http://me:secret@§:80 # was me:old@203.0.113.9:80",
            "§:80:me:secret[https://vendor.example/rotate?ids=1,2]",
            "http://me:secret@§:80 [http://vendor.example:81/rotate]",
            r#"{"list_count": 1, "list": {"11": {"ip": "::1", "host": "§", "port": "80", "user": "me", "pass": "secret"}}}"#,
            r#"{"proxy": {"ip": "§", "port": 80}, "auth": {"user": "me", "pass": "secret"}}"#,
            "Proxy\n§:80:me:secret",
            "ip:port:login:password\n§:80:me:secret",
            "ip:port\nhttp://me:secret@§:80",
            "# host,port\n§:80:me:secret",
            "sep=;\nOrder 17\n\nPassword;Login;Port;IP Address;\nsecret;me;80;§;\n;;;;",
            "#\tproxy_address\tport\tuser\tpass\tnote\n1\t§\t80.0\tme\tsecret\t",
            "IP, Host, Port, User, Pass, Type\n198.51.100.1, §, 80, \"me\", secret, ISP",
            "Proxy,City\n§:80:me:secret,\"Paris, TX\"",
            "IP:Port,User:Pass,Protocol\n§:80,me:secret,SOCKS5/HTTP(S)",
            "| host | port | user | pass |\n|---|---|---|---|\n| § | 80 | me | secret |",
            "HOST   PORT  USER  PASS\n§  80    me    secret",
            "// May\n[\n\"§:80:me:secret\"\n]",
            r#"["§:80:me:secret"]"#,
            r#"[{"host": "§", "port": 80, "username": " me ", "password": "secret"}]"#,
            r#"[{"host": " § ", "port": " 80 ", "user": "\u00a0me\t", "pass": " secret\n", "scheme": " "}]"#,
            r#"[{"proxy": " §:80 ", "auth": " me : secret "}]"#,
            r#"[{"url": "http://me:secret@§:80\n", "user": " ", "pass": " "}]"#,
            "host,port,user,pass\n\" § \",\" 80 \",\" me \",\" secret \"",
            "http:// me :secret@§:80",
            "§:80:\u{200b}me:secret",
            r#"{"ip": "§", "port": "80", "auth": {"user": "me", "pass": "secret"}}"#,
            r#"{"next": null, "results": [{"proxy_address": "§", "port": 80, "username": "me", "password": "secret"}]}"#,
        ] {
            let file = file.replace('§', host);
            assert_eq!(
                read(&file),
                [format!("http://{host}:80 me secret")],
                "{file}"
            );
        }
    }
}

#[test]
fn unusual_logins_and_hosts_are_kept() {
    for (file, expected) in [
        (
            "socks5://me:p%40ss@Gate.example:1080/",
            "socks5://gate.example:1080 me p@ss",
        ),
        (
            "https://key:@[2001:DB8::7]:443",
            "https://[2001:db8::7]:443 key ",
        ),
        ("http://a:b:c@/d@h:1", "http://h:1 a b:c@/d"),
        ("http://me:12 #3@h:1", "http://h:1 me 12 #3"),
        ("http://%20me:pw%20@h:1", "http://h:1  me pw "),
        (
            r#"{"host": "h", "port": 1, "user": "m e", "pass": " pw "}"#,
            "http://h:1 m e  pw ",
        ),
        (
            "http://j.doe:1234@squid:3128",
            "http://squid:3128 j.doe 1234",
        ),
        ("a.example:80:me;us:it's", "http://a.example:80 me;us it's"),
        (
            "a.example:80:me@b.example:p#:@/",
            "http://a.example:80 me@b.example p#:@/",
        ),
        (
            "203.0.113.7:80:j.doe:1234",
            "http://203.0.113.7:80 j.doe 1234",
        ),
        ("me:1234:a.example:80", "http://a.example:80 me 1234"),
        ("a.example:80::", "http://a.example:80"),
        ("a.example 80", "http://a.example:80"),
        (
            "a.example,80,proxy,\"a,\"\"b\"",
            "http://a.example:80 proxy a,\"b",
        ),
        ("2001:db8::7\t80\tme\t007", "http://[2001:db8::7]:80 me 007"),
    ] {
        assert_eq!(read(file), [expected], "{file}");
    }
}

#[test]
fn the_default_scheme_is_for_proxies_without_one() {
    let file = "a.example:1\nhttp://a.example:2\nip,http_port,socks5_port\na.example,3,4";
    let expected = [
        "socks5://a.example:1",
        "http://a.example:2",
        "socks5://a.example:4",
    ];
    assert_eq!(read_as(file, Scheme::Socks5), expected);
}

#[test]
fn an_invalid_or_ambiguous_line_is_refused_with_its_number_and_cause() {
    for (file, reason) in [
        ("ftp://me:pw@h:1", Unused::Scheme),
        ("http://me:pw@h", Unused::Format),
        ("http://me:pw@h:0", Unused::Port),
        ("http://me:pw@h:+1", Unused::Port),
        ("http://me:pw@h/x:1", Unused::Host),
        ("http://:pw@h:1", Unused::Username),
        ("http://m%3Ae:pw@h:1", Unused::Username),
        ("http://me:pw%0A@h:1", Unused::Characters),
        ("http://me:pw%E4@h:1", Unused::Characters),
        ("a.example:80:me", Unused::Format),
        ("a.example:80-90:me:pw", Unused::Port),
        ("203.0.113.7:99999:j.doe:1234", Unused::Port),
        ("http://203.0.113.7:99999:me:1234", Unused::Port),
        ("Error:403", Unused::ShortHost),
        ("2001:db8::7:80", Unused::Brackets),
        ("http://2001:470::7:80", Unused::Brackets),
        ("a.example:80:j.doe:1234", Unused::AmbiguousHost),
        ("a.example:80:me:pw Berlin", Unused::AmbiguousPassword),
        ("a.example:80:me:pw:socks5", Unused::AmbiguousPassword),
        ("me:p%41ss@a.example:80", Unused::AmbiguousPercent),
        ("http://me:pw@h:1http://me:pw@h:2", Unused::Several),
        ("203.0.113.7:80:me:pw203.0.113.8:80:me:pw", Unused::Several),
        ("a.example:80 or b.example:80", Unused::Several),
        ("a.example:80:me:pw:https://a.example/rotate", Unused::Link),
        ("a.example:80:me:pw|https://a.example/rotate", Unused::Link),
        ("a.example:80:me:pw[http://b.example:80]", Unused::Several),
        ("https://a.example/list?key=pw", Unused::PageUrl),
        ("\"a.example:80", Unused::Quotes),
        ("a.example,80,socks5,US", Unused::NoHeader),
        ("a.example:80 US elite", Unused::NoHeader),
        ("1. me:pw@a.example:80", Unused::NoHeader),
        ("US;me:pw@a.example:80", Unused::NoHeader),
        ("me:pw@a.example:80,81", Unused::NoHeader),
        ("\"a.example:80:me:pw\",SOCKS5", Unused::NoHeader),
        (
            "host,port,user,pass\nh,1,me,p,w",
            Unused::ColumnCount {
                found: 5,
                expected: 4,
            },
        ),
        (
            "host,port,user,key\nh,1,me,pw",
            Unused::MissingColumn("password"),
        ),
        (
            "ip,port,user,pass\nh,1,me,pw # Berlin",
            Unused::AmbiguousPassword,
        ),
        ("host,port,port\nh,1,2", Unused::Conflict("port")),
        ("host,port,type\nh,1,SOCKS4", Unused::Scheme),
        ("host;port\n203100113107;1", Unused::Host),
        ("[\n\"a.example:80\",", Unused::Json),
        (
            r#"{"next": "?page=2", "results": ["a.example:80"]}"#,
            Unused::Paginated,
        ),
        (
            r#"{"error": "invalid key", "data": []}"#,
            Unused::ErrorMessage,
        ),
    ] {
        let number = file.lines().count();
        assert_eq!(read(file), [format!("line {number}: {reason}")], "{file}");
    }
}

#[test]
fn the_other_lines_are_used() {
    assert_eq!(
        read("a.example:1:me:a\u{7}b\n\na.example:1\nHTTP://A.example:1"),
        [
            "http://a.example:1",
            &format!("line 1: {}", Unused::Characters),
            "line 4: it repeats line 3"
        ]
    );
    assert_eq!(
        read(r#"["a.example:1", {"ip": "a.example"}]"#),
        [
            "http://a.example:1",
            "entry 2: it has no column or field named port"
        ]
    );
}

const CLEAN: [&str; 1] = ["http://203.0.113.7:80 me secret"];

#[test]
fn cells_beside_a_proxy_never_become_part_of_its_login() {
    let proxies = [
        "203.0.113.7:80:me:secret",
        "203.0.113.7:80@me:secret",
        "http://203.0.113.7:80:me:secret",
        "me:secret:203.0.113.7:80",
        "me:secret@203.0.113.7:80",
        "http://me:secret@203.0.113.7:80",
        "203.0.113.7,80,me,secret",
        "203.0.113.7;80;me;secret",
        "203.0.113.7\t80\tme\tsecret",
        "203.0.113.7 80 me secret",
        "ip:port:user:pass\n203.0.113.7:80:me:secret",
        "ip port user pass\n203.0.113.7 80 me secret",
        "ip;port;user;pass,,\n203.0.113.7;80;me;secret",
    ];
    let rows = [
        "§,",
        "§,,",
        "§,US,Dallas",
        "§,,New York",
        "§,\"US\"",
        "§,[https://vendor.example/rotate]",
        "US,§",
        "1,§,US",
        "2026-01-01T10:30,§",
    ];
    for proxy in proxies {
        let (header, proxy) = proxy.split_once('\n').unwrap_or(("", proxy));
        for row in rows {
            for delimiter in [",", ";", "|", "\t", " ", ", "] {
                let row = row.replace(',', delimiter).replace('§', proxy);
                let result = read(format!("{header}\n{row}"));
                let is_refused = result.len() == 1 && result[0].starts_with("line 2: ");
                assert!(is_refused || result == CLEAN, "{row}: {result:?}");
            }
        }
    }
}

#[test]
fn a_password_whose_end_nothing_marks_is_unclear() {
    for line in [
        "203.0.113.7:80:me:secret,",
        "203.0.113.7:80:me:secret,,",
        "203.0.113.7:80:me:secret,US,Dallas",
        "203.0.113.7:80:me:wifi;us;;",
        "203.0.113.7:80@me:secret|US",
        "203.0.113.7:80:me:\"secret\"",
        "203.0.113.7:80:me:secret\"",
        "203.0.113.7;80;me;secret,,",
    ] {
        let expected = format!("line 1: {}", Unused::AmbiguousPassword);
        assert_eq!(read(line), [expected], "{line}");
    }
}

#[test]
fn cells_are_ignored_where_the_file_shows_the_end_of_the_password() {
    for file in [
        "Proxy,Country,City\n203.0.113.7:80:me:secret,US,Dallas",
        "Proxy,,\n203.0.113.7:80:me:secret,,",
        "ip:port:user:pass,,\n203.0.113.7:80:me:secret,,",
        "Host:Port:Login:Password,Country\n203.0.113.7:80:me:secret,US",
        "\"203.0.113.7:80:me:secret\",US,75001",
        "\"1\",\"203.0.113.7:80:me:secret\",\"Paris, TX\"",
        "\"203.0.113.7:80:me:secret\",198.51.100.1,St.Louis,HTTP",
        "'203.0.113.7:80:me:secret','US'",
        "\"203.0.113.7\",\"80\",\"me\",\"secret\",,",
        "http://me:secret@203.0.113.7:80,US,New York",
        "US,http://me:secret@203.0.113.7:80",
        "me:secret@203.0.113.7:80,US",
        "me:secret:203.0.113.7:80,,",
    ] {
        for delimiter in [",", ";", "|", "\t"] {
            let file = file.replace(',', delimiter);
            assert_eq!(read(&file), CLEAN, "{file}");
        }
    }
}

#[test]
fn no_part_of_a_password_is_taken_for_a_comment_a_link_or_an_empty_cell() {
    for file in [
        "203.0.113.7:80:me:my #1 pass",
        "203.0.113.7:80:me:my\t//pass",
        "203.0.113.7,80,me,my #1 pass",
        ";203.0.113.7:80:me:pass,",
        "203.0.113.7:80:me:pass:[https://vendor.example/rotate]",
    ] {
        let list = parse(file.as_bytes(), Scheme::Http);
        assert_eq!((list.proxies.len(), list.unused.len()), (0, 1), "{file}");
    }
    for file in [
        "203.0.113.7:80:me:secret # Berlin",
        "203.0.113.7:80:me:secret ## Berlin",
        "me:secret@203.0.113.7:80 #Berlin",
    ] {
        assert_eq!(read(file), CLEAN, "{file}");
    }
}

#[test]
fn a_password_whose_end_is_marked_may_have_delimiters() {
    for file in [
        "http://me:a%2Cb%3B%7C@203.0.113.7:80",
        "http://me:a,b;|@203.0.113.7:80",
        "me:a,b;|@203.0.113.7:80",
        "me:a,b;|:203.0.113.7:80",
        "\"203.0.113.7:80:me:a,b;|\"",
        "\"203.0.113.7:80:me:a,b;|\",US",
        "203.0.113.7,80,me,\"a,b;|\"",
        "ip\tport\tuser\tpass\n203.0.113.7\t80\tme\ta,b;|",
        r#"["203.0.113.7:80:me:a,b;|"]"#,
    ] {
        assert_eq!(read(file), ["http://203.0.113.7:80 me a,b;|"], "{file}");
    }
}

#[test]
fn bytes_that_are_not_utf_8_are_refused_only_in_a_value() {
    let windows_1252 = |text: &str| -> Vec<u8> {
        let bytes = text.chars().map(|c| u8::try_from(c).unwrap());
        bytes.collect()
    };
    for file in [
        "# März\n203.0.113.7:80:me:secret # Köln",
        "ip;port;user;pass;Gültig bis\n203.0.113.7;80;me;secret;März",
    ] {
        assert_eq!(read(windows_1252(file)), CLEAN, "{file}");
    }
    for (file, position) in [
        ("203.0.113.7:80:me:März", "line 1"),
        ("203.0.113.7:80:Jörg:secret", "line 1"),
        ("203.0.113.7:80:me:secret\u{a0}", "line 1"),
        ("\u{a0}203.0.113.7:80:me:secret", "line 1"),
        ("203.0.113.7:80\u{a0}", "line 1"),
        ("http://me:März@203.0.113.7:80", "line 1"),
        ("203.0.113.7,80,me,März", "line 1"),
        ("ip,port,user,pass\n203.0.113.7,80,me,März", "line 2"),
        (r#"["203.0.113.7:80:me:März"]"#, "entry 1"),
    ] {
        let expected = format!("{position}: it is not UTF-8: save the file as UTF-8");
        assert_eq!(read(windows_1252(file)), [expected], "{file}");
    }
}

#[test]
fn a_refused_line_still_names_its_host_port_and_user() {
    for (written, host) in [
        ("203.0.113.7", "203.0.113.7"),
        ("Gate.example", "gate.example"),
        ("[2001:db8::7]", "2001:db8::7"),
    ] {
        for file in [
            "§:80:me:secret,US,Dallas",
            "socks5://§:80@me:secret;;",
            "§:80:me:secret|https://vendor.example/rotate",
            "§,80,me,secret,US",
            "\"§:80:me:secret",
            "http://me:M\u{fffd}rz@§:80",
            "port;pass;user;ip\n80;M\u{fffd}rz;me;§",
            "ip,user,port,pass\n§,me,80,se,cret",
            r#"["§:80:me:secret US"]"#,
            "[{\"port\": 80, \"user\": \"me\", \"pass\": \"\u{fffd}\", \"ip\": \"§\"}]",
        ] {
            let file = file.replace('§', written);
            let expected = Mention {
                host: host.to_owned(),
                port: 80,
                username: "me".to_owned(),
            };
            let mentions = parse(file.as_bytes(), Scheme::Http).mentions;
            assert_eq!(mentions, [expected], "{file}");
        }
    }
}

#[test]
fn a_file_that_is_no_text_or_a_web_page_is_refused_as_a_whole() {
    let line = "203.0.113.7:80:me:secret\n";
    let little_endian: Vec<u8> = line.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian: Vec<u8> = line.encode_utf16().flat_map(u16::to_be_bytes).collect();
    assert_eq!(read([b"\xff\xfe", &little_endian[..]].concat()), CLEAN);
    assert_eq!(read([b"\xfe\xff", &big_endian[..]].concat()), CLEAN);
    let workbook = b"PK\x03\x04\x14\0\0\0".to_vec();
    for file in [little_endian, big_endian, workbook] {
        assert_eq!(read(file), ["line 1: it is not text: save it as UTF-8"]);
    }
    assert_eq!(
        read("<p>\na.example:80\n</p>"),
        ["line 1: the file is HTML or XML: export the list as text, CSV or JSON"]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_password_survives_each_notation(password in "[!-~]{1,16}") {
        // `me://` is refused as a scheme.
        prop_assume!(!password.starts_with("//"));
        for file in [
            format!("http://me:{}@203.0.113.7:80", password.replace('%', "%25")),
            format!("http://me:{password}:203.0.113.7:80"),
            format!("ip,port,user,pass\n203.0.113.7,80,me,\"{}\"", password.replace('"', "\"\"")),
        ] {
            prop_assert_eq!(read(&file), [format!("http://203.0.113.7:80 me {password}")], "{}", file);
        }
    }

    #[test]
    fn a_password_at_the_end_of_a_line_is_read_whole_or_refused(password in "[!-~]{1,16}") {
        let is_unclear = password.contains([',', ';', '|']) || password.ends_with(['"', '\'']);
        let expected = if is_unclear {
            format!("line 1: {}", Unused::AmbiguousPassword)
        } else {
            format!("http://203.0.113.7:80 me {password}")
        };
        prop_assert_eq!(read(format!("203.0.113.7:80:me:{password}")), [expected]);
    }

    /// Whatever is in a line, neither an error nor the debug format shows it.
    #[test]
    fn no_message_quotes_a_line(text in "(http://)?[a-zä:/@.%,\"\\[ ]{0,12}hunter2[a-z0-9:/@.%,\"\\] #]{0,12}") {
        let List { proxies, unused, mentions } = parse(text.as_bytes(), Scheme::Http);
        prop_assert!(!format!("{mentions:?}").contains("hunter2"), "{mentions:?}");
        let unused: String = unused.iter().map(ToString::to_string).collect();
        prop_assert!(!unused.contains("hunter2"), "{unused}");
        let logins: Vec<_> = proxies.iter().map(|(_, listed)| &listed.credentials).collect();
        prop_assert!(!format!("{logins:?}").contains("hunter2"), "{logins:?}");
    }
}

#[test]
fn an_error_message_with_a_link_is_no_proxy() {
    for error in [r#""key expired""#, "true", "401", r#"{"code": 7}"#] {
        let file = format!(r#"{{"error": {error}, "url": "https://billing.vendor.example:443"}}"#);
        assert_eq!(
            read(file),
            ["entry 1: it is an error message of the vendor"]
        );
    }
    for file in [
        r#"{"error": null, "url": "http://203.0.113.7:80"}"#,
        r#"{"error": 0, "proxy": "203.0.113.7:80"}"#,
        r#"[{"error": "slow", "host": "203.0.113.7", "port": 80}]"#,
    ] {
        assert_eq!(read(file), ["http://203.0.113.7:80"], "{file}");
    }
}

#[test]
fn one_page_is_never_taken_for_the_whole_list() {
    let partial = Unused::Partial {
        found: 1,
        total: 10,
    };
    // Each response has one proxy, and these fields say that the list has more.
    for (fields, reason) in [
        (
            r#""total": 10, "current_page": 1, "last_page": 10"#,
            partial,
        ),
        (r#""count": 10, "next": null"#, partial),
        (r#""meta": {"pagination": {"totalCount": "10"}}"#, partial),
        (r#""count": 1, "total_pages": 2"#, Unused::Paginated),
        (r#""page": 2"#, Unused::Paginated),
        (r#""next_offset": 100"#, Unused::Paginated),
        (r#""continuationToken": "x""#, Unused::Paginated),
        (r#""@odata.nextLink": "?skip=1""#, Unused::Paginated),
        (
            r#""links": [{"rel": "next", "href": "?page=2"}]"#,
            Unused::Paginated,
        ),
        (r#""next": null, "previous": "?page=1""#, Unused::Paginated),
        (
            r#""_links": {"next": {"href": "?page=2"}}"#,
            Unused::Paginated,
        ),
        (r#""pageInfo": {"hasNextPage": true}"#, Unused::Paginated),
    ] {
        for file in [
            r#"{"proxies": ["a.example:1"], §}"#,
            r#"{§, "data": {"items": ["a.example:1"]}}"#,
            r#"{"data": {§, "list": {"7": {"host": "a.example", "port": 1}}}}"#,
        ] {
            let file = file.replace('§', fields);
            assert_eq!(read(&file), [format!("line 1: {reason}")], "{file}");
        }
    }
}

#[test]
fn a_whole_list_is_not_taken_for_a_page() {
    for file in [
        r#"{"data": ["a.example:1", "a.example:2"], "total": 2, "page": 1, "per_page": 50, "offset": 0, "next_page": 0}"#,
        r#"{"data": ["a.example:1", "a.example:2"], "traffic": {"total": 500}, "links": {"next": null}}"#,
        r#"{"data": ["a.example:1"], "total": 2, "page": 1} {"data": ["a.example:2"], "total": 2, "page": 2, "offset": 1}"#,
        r#"{"proxy": "a.example:1", "count": 70} {"proxy": "a.example:2", "count": 80}"#,
        r#"{"7": {"host": "a.example", "port": 1}, "8": {"host": "a.example", "port": 2}}"#,
    ] {
        assert_eq!(
            read(file),
            ["http://a.example:1", "http://a.example:2"],
            "{file}"
        );
    }
}

#[test]
fn json_without_a_known_list_is_refused_with_its_cause() {
    for (file, reason) in [
        (
            r#"{"bought": [{"host": "a.example", "port": 1}]}"#,
            Unused::Nested,
        ),
        (
            r#"{"error": {"url": "https://billing.example:443"}}"#,
            Unused::ErrorMessage,
        ),
    ] {
        assert_eq!(read(file), [format!("entry 1: {reason}")], "{file}");
    }
}
