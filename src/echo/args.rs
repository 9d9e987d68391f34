//! The flags of `proxy-operator echo`.

use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Address to listen on. Proxies must reach it, and nothing in between may replace their addresses.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:8443")]
    pub listen: SocketAddr,
    /// The serving certificate (PEM). Reloaded when it changes.
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_key",
        required_unless_present = "self_signed_dir"
    )]
    pub tls_cert: Option<PathBuf>,
    /// The private key of the serving certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// The key that signs responses. The operator needs the same key in --echo-key-file.
    #[arg(long, value_name = "FILE", required_unless_present = "self_signed_dir")]
    pub key_file: Option<PathBuf>,
    /// For tests and demos: uses ca.crt, tls.crt, tls.key and echo.key in this directory, and creates
    /// those that are missing.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["tls_cert", "tls_key", "key_file"])]
    pub self_signed_dir: Option<PathBuf>,
    /// Names and addresses in the self-signed certificate.
    #[arg(
        long,
        value_name = "NAME",
        requires = "self_signed_dir",
        value_delimiter = ',',
        default_value = "localhost,127.0.0.1,::1"
    )]
    pub self_signed_names: Vec<String>,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn either_all_files_or_one_directory_is_given() {
        let files = ["--tls-cert", "c", "--tls-key", "k", "--key-file", "e"];
        let directory = ["--self-signed-dir", "d"];
        let parse = |flags: &[&str]| {
            Command::try_parse_from(["echo"].iter().chain(flags)).map(|command| command.args)
        };
        assert!(parse(&files).unwrap().self_signed_dir.is_none());
        let names = parse(&directory).unwrap().self_signed_names;
        assert_eq!(names, ["localhost", "127.0.0.1", "::1"]);
        assert!(parse(&[]).is_err());
        assert!(parse(&files[..4]).is_err(), "the echo key is missing");
        assert!(parse(&files[2..]).is_err(), "the certificate is missing");
        assert!(parse(&[&files[..], &directory[..]].concat()).is_err());
    }
}
