//! Lookups in GeoIP files, and reloading of replaced files.

use super::*;

#[path = "../../tests/integration/support/maxmind.rs"]
mod maxmind;

use self::maxmind::{Value, database, in_country};

/// 192.0.2.0/24.
const NETWORK: ([u8; 4], u32) = ([192, 0, 2, 0], 24);

#[test]
fn country_and_network_may_come_from_different_files() {
    let directory = tempfile::tempdir().unwrap();
    let country = in_country(NETWORK, "DE");
    let network = database(
        "GeoLite2-ASN",
        NETWORK,
        &Value::Map(&[("autonomous_system_number", Value::Number(64_500))]),
    );
    let files = [("country", country), ("asn", network)].map(|(name, bytes)| {
        let file = directory.path().join(name);
        std::fs::write(&file, bytes).unwrap();
        file
    });
    let geoip = GeoIp::open(&files).unwrap().unwrap();
    let known = ExitLocation {
        country: Some("DE".into()),
        asn: Some(64_500),
    };
    assert_eq!(geoip.locate("192.0.2.7".parse().unwrap()), known);
    assert_eq!(geoip.locate("::ffff:192.0.2.7".parse().unwrap()), known);
    for unknown in ["192.0.3.7", "2001:db8::7"] {
        assert_eq!(
            geoip.locate(unknown.parse().unwrap()),
            ExitLocation::default()
        );
    }
}

#[tokio::test]
async fn a_replaced_file_is_reloaded_unless_it_is_broken() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("country.mmdb");
    std::fs::write(&file, in_country(NETWORK, "DE")).unwrap();
    let geoip = GeoIp::open(std::slice::from_ref(&file)).unwrap().unwrap();
    let country = || geoip.locate("192.0.2.7".parse().unwrap()).country;

    // geoipupdate and mounted volumes also replace files by renaming.
    let replace = |content: &[u8]| {
        let next = directory.path().join("next");
        std::fs::write(&next, content).unwrap();
        std::fs::rename(&next, &file).unwrap();
    };
    replace(&in_country(NETWORK, "FR"));
    geoip.reload().await;
    assert_eq!(country().as_deref(), Some("FR"));

    let whole = in_country(NETWORK, "AT");
    for broken in [b"not a database".as_slice(), &whole[..whole.len() / 2]] {
        replace(broken);
        geoip.reload().await;
        assert_eq!(country().as_deref(), Some("FR"));
    }
    std::fs::remove_file(&file).unwrap();
    geoip.reload().await;
    assert_eq!(country().as_deref(), Some("FR"));

    std::fs::write(&file, &whole).unwrap();
    geoip.reload().await;
    assert_eq!(country().as_deref(), Some("AT"));
}

/// With any damaged byte, a file is either refused or all its lookups succeed.
#[tokio::test]
async fn a_partly_damaged_file_is_not_used() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("country.mmdb");
    let whole = in_country(NETWORK, "DE");
    std::fs::write(&file, &whole).unwrap();
    let geoip = GeoIp::open(std::slice::from_ref(&file)).unwrap().unwrap();
    let known = || geoip.locate("192.0.2.7".parse().unwrap());
    // The file begins with a search tree of 24 nodes with 6 bytes each, and a separator of 16 bytes.
    let data_start = 24 * 6 + 16;
    let first_byte_of_data = (data_start, data_start + 1);
    let byte_within_data = (data_start + 9, data_start + 10);
    let part_of_tree = (6, 60);
    for (from, to) in [first_byte_of_data, byte_within_data, part_of_tree] {
        let mut damaged = whole.clone();
        damaged[from..to].fill(0xff);
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, &damaged).unwrap();
        geoip.reload().await;
        assert_eq!(known().country.as_deref(), Some("DE"), "{from}..{to}");
        assert!(GeoIp::open(std::slice::from_ref(&file)).is_err());
    }
    for offset in 0..whole.len() {
        for byte in [0, 0x7f, 0xff] {
            let mut damaged = whole.clone();
            damaged[offset] = byte;
            if let Ok(reader) = parse(&file, damaged) {
                for ip in ["192.0.2.7", "0.0.0.0", "255.255.255.255"] {
                    assert!(
                        locate(&reader, ip.parse().unwrap()).is_ok(),
                        "{offset} {byte}"
                    );
                }
            }
        }
    }
}

/// A country is compared with `expect.country` and becomes the value of a label.
#[test]
fn a_country_that_is_not_a_code_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("country.mmdb");
    for country in ["Germany", "de", "\u{1b}[", ""] {
        std::fs::write(&file, in_country(NETWORK, country)).unwrap();
        let geoip = GeoIp::open(std::slice::from_ref(&file)).unwrap().unwrap();
        let known = geoip.locate("192.0.2.7".parse().unwrap());
        assert_eq!(known, ExitLocation::default(), "{country:?}");
    }
}

#[tokio::test]
async fn only_regular_files_of_limited_size_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("country.mmdb");
    std::fs::write(&file, in_country(NETWORK, "DE")).unwrap();
    let geoip = GeoIp::open(std::slice::from_ref(&file)).unwrap().unwrap();
    std::fs::File::create(&file)
        .unwrap()
        // This makes a sparse file of 1 TiB.
        .set_len(1 << 40)
        .unwrap();
    geoip.reload().await;
    let country = geoip.locate("192.0.2.7".parse().unwrap()).country;
    assert_eq!(country.as_deref(), Some("DE"));
    for file in [file.as_path(), directory.path(), Path::new("/dev/zero")] {
        let error = GeoIp::open(&[file.to_owned()]).unwrap_err().to_string();
        assert!(error.contains("cannot be read"), "{error}");
    }
}

#[test]
fn an_invalid_file_is_named_in_the_error() {
    assert!(GeoIp::open(&[]).unwrap().is_none());
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("not.mmdb");
    std::fs::write(&file, "not a database").unwrap();
    for (file, says) in [
        (file, "not.mmdb is no database"),
        (directory.path().join("none"), "none cannot be read"),
    ] {
        let error = GeoIp::open(&[file]).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
}
