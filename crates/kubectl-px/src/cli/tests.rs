//! Tests of the command lines, their help and their completion.

use super::*;

#[test]
fn the_command_lines_are_valid() {
    with_kubectl_help(Px::command()).debug_assert();
    with_kubectl_help(CreateLease::command()).debug_assert();
}

#[test]
fn help_shows_examples_first_and_no_global_flags() {
    let mut command = with_kubectl_help(Px::command());
    let drain = command.find_subcommand_mut("drain").expect("a command");
    let help = drain.render_long_help().to_string();
    let position = |text: &str| {
        help.find(text)
            .unwrap_or_else(|| panic!("{text} in {help}"))
    };
    assert!(position("Examples:") < position("Usage:"));
    assert!(position("--namespace") < position("kubectl options"));
    assert!(position("--timeout <") < position("kubectl options"));
    assert!(!help.contains("--kubeconfig"), "{help}");
}

#[test]
fn hold_needs_a_command_after_the_dashes() {
    let parse = |args: &[&str]| Px::try_parse_from([&["x", "lease", "hold"], args].concat());
    assert!(parse(&["--pool", "eu"]).is_err());
    assert!(parse(&["shop-0", "--pool", "eu", "--", "curl", "--pool", "x"]).is_ok());
}

#[test]
fn a_report_needs_a_result() {
    let parse = |args: &[&str]| Px::try_parse_from([&["x", "lease", "report"], args].concat());
    assert!(parse(&["shop-0", "--result", "OK", "--http-status", "403"]).is_ok());
    assert!(parse(&["shop-0", "--result", "Error"]).is_ok());
    assert!(parse(&["shop-0"]).is_err());
    assert!(parse(&["shop-0", "--result", "banned", "--then", "release"]).is_ok());
    assert!(parse(&["shop-0", "--result", "Blocked"]).is_err());
    assert!(parse(&["shop-0", "--result", "OK", "--http-status", "600"]).is_err());
}

#[test]
fn proxies_are_named_or_selected_and_not_both() {
    let parse = |args: &[&str]| Px::try_parse_from([&["x"], args].concat());
    assert!(parse(&["drain", "a", "b", "--wait", "--timeout", "5m"]).is_ok());
    assert!(parse(&["cordon", "-l", "geo=eu", "--pool", "eu", "--zone", "z"]).is_ok());
    assert!(parse(&["cordon", "a", "--pool", "eu"]).is_err());
    assert!(parse(&["uncordon", "--all", "-o", "json"]).is_ok());
    assert!(
        parse(&["cordon", "a", "--wait"]).is_err(),
        "there is nothing to wait for"
    );
    let cool = ["cool", "a", "--site", "shop.example.com", "--for", "2h"];
    assert!(parse(&cool).is_ok());
    assert!(parse(&["cool", "a"]).is_err(), "without a duration");
    assert!(parse(&["forgive", "--pool", "eu"]).is_ok());
    assert!(parse(&["resume"]).is_err());
    assert!(parse(&["resume", "eu"]).is_ok());
    assert!(parse(&["resume", "--proxy", "eu-1"]).is_ok());
    assert!(parse(&["doctor"]).is_ok());
    assert!(parse(&["top", "--pool", "eu", "--by", "site"]).is_ok());
    assert!(parse(&["why", "eu", "--site", "shop.example.com"]).is_ok());
    assert!(parse(&["why"]).is_ok());
    assert!(parse(&["why", "eu", "-l", "geo=eu"]).is_ok());
    assert!(parse(&["lease", "renew", "a", "b"]).is_ok());
    assert!(parse(&["lease", "renew"]).is_err());
}

#[test]
fn a_boost_has_replicas_and_a_duration_or_ends() {
    let parse =
        |args: &[&str]| Px::try_parse_from([&["x", "as", "boost", "shop"], args].concat()).is_ok();
    assert!(parse(&["--min", "20", "--for", "2h"]));
    assert!(parse(&["--end"]));
    for invalid in [
        &["--min", "20"][..],
        &["--for", "2h"],
        &[],
        &["--end", "--min", "2"],
    ] {
        assert!(!parse(invalid), "{invalid:?}");
    }
}

#[test]
fn commands_flags_values_and_names_are_completed() {
    // An answer ends with ":0" if the shell may add file names, and with ":4" if not. In place of
    // the names of objects, the test offers the argument's placeholder, such as POOL.
    let placeholder = |argument: &Arg| {
        let placeholder = argument.get_value_names().unwrap_or_default().first();
        placeholder.map(ToString::to_string).into_iter().collect()
    };
    let px = |words: &[&str]| {
        let mut command = Px::command();
        command.build();
        let words: Vec<_> = words.iter().map(ToString::to_string).collect();
        completion::complete(&command, &words, placeholder)
    };
    let create = |words: &[&str]| {
        let words: Vec<_> = words.iter().map(ToString::to_string).collect();
        completion::complete(&CreateLease::command(), &words, placeholder)
    };
    assert_eq!(
        px(&["le"]),
        "lease\tUse a proxy, and report how it works\n:4\n"
    );
    let commands = px(&["lease", "h"]);
    assert!(commands.starts_with("hold\tRun a command with a leased proxy\n"));
    assert!(px(&["lease", "hold", "--po"]).contains("--pool\tPool to lease from"));
    assert!(px(&["completion", ""]).contains("bash\n"));
    assert!(px(&["dr"]).starts_with("drain\tMove crawlers away from proxies"));
    assert!(
        px(&["drain", "--z"]).contains("--zone\tSelect proxies whose instance is in this zone")
    );
    assert_eq!(px(&["doctor", "-o", "j"]), "json\tJSON for programs\n:4\n");
    assert_eq!(px(&["lease", "hold", "--pool", "eu", "--", ""]), ":0\n");
    assert_eq!(create(&["--scheme", "so"]), "socks5\n:4\n");
    assert_eq!(create(&["--scheme=so"]), "--scheme=socks5\n:4\n");
    assert_eq!(create(&["--kubeconfig", "x"]), ":0\n");
    assert_eq!(create(&["--pool", ""]), "POOL\n:4\n");
    assert_eq!(px(&["drain", ""]), "PROXY\n:4\n");
    assert_eq!(px(&["drain", "eu-1", "P"]), "PROXY\n:4\n");
    assert_eq!(px(&["drain", "x"]), ":4\n");
    assert_eq!(px(&["cordon", "--pool=P"]), "--pool=POOL\n:4\n");
    assert_eq!(px(&["doctor", ""]), "PROXY|POOL\n:4\n");
    assert_eq!(px(&["lease", "report", ""]), "LEASE\n:4\n");
    assert_eq!(px(&["lease", "renew", ""]), "LEASE\n:4\n");
    assert_eq!(px(&["lease", "release", ""]), "LEASE\n:4\n");
    assert_eq!(px(&["lease", "list", "--pool", ""]), "POOL\n:4\n");
    assert_eq!(px(&["why", "--site", ""]), "HOST\n:4\n");
    assert!(px(&["v"]).starts_with("version\t"));
    assert_eq!(px(&["why", ""]), "POOL\n:4\n");
    assert_eq!(px(&["as", "why", ""]), "AUTOSCALER\n:4\n");
    assert_eq!(px(&["top", "--by", "si"]), "site\tEach site\n:4\n");
}

#[test]
fn a_negative_duration_is_refused_with_the_range() {
    for (flag, range) in [("--ttl", "10 to 86400"), ("--wait", "0 to 3600")] {
        for value in ["-5", "-5m"] {
            let parsed = CreateLease::try_parse_from(["x", "--pool", "eu", flag, value]);
            let message = parsed.expect_err(flag).to_string();
            assert!(message.contains(range), "{message}");
        }
    }
}

/// Both plugins and all their subcommands.
fn all_commands() -> Vec<Command> {
    let mut unvisited = Vec::from([Px::command(), CreateLease::command()].map(with_kubectl_help));
    let mut all = Vec::new();
    while let Some(command) = unvisited.pop() {
        unvisited.extend(command.get_subcommands().cloned());
        all.push(command);
    }
    all
}

#[test]
fn a_command_that_takes_a_pool_as_an_argument_also_takes_the_flag() {
    for command in all_commands() {
        let name = command.get_name();
        let has_flag = completion::find_flag(&command, "--pool").is_some();
        let placeholders = command.get_positionals().filter_map(Arg::get_value_names);
        let takes_pool = placeholders.flatten().any(|text| text.contains("POOL"));
        assert!(!takes_pool || has_flag, "{name}");
    }
}

/// Runs the examples of a help text in a shell in which kubectl only records its arguments, and
/// curl does nothing. Returns the arguments of each call of kubectl.
fn kubectl_calls_of(examples: &str) -> Vec<Vec<String>> {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(
        "kubectl() {{ (IFS=$'\\t'; echo \"$*\") >>calls; }}\ncurl() {{ :; }}\nPATH=\n{examples}\nwait"
    );
    let output = std::process::Command::new("bash")
        .args(["-e", "-u", "-c", &script])
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{examples}\n{output:?}");
    let calls = std::fs::read_to_string(folder.path().join("calls")).unwrap();
    let words = |line: &str| line.split('\t').map(str::to_owned).collect();
    calls.lines().map(words).collect()
}

#[test]
#[ignore = "it starts bash; group: main"]
fn every_example_can_be_pasted_from_a_narrow_terminal() {
    for command in all_commands() {
        let Some(examples) = command.get_after_help().map(ToString::to_string) else {
            assert!(
                command.has_subcommands(),
                "{} has no example",
                command.get_name()
            );
            continue;
        };
        let mut command = command.term_width(40);
        for help in [command.render_help(), command.render_long_help()] {
            assert!(help.to_string().contains(&examples), "{help}");
        }
        for call in kubectl_calls_of(examples.strip_prefix("Examples:").unwrap()) {
            let words: Vec<_> = call.iter().map(String::as_str).collect();
            let error = match words.as_slice() {
                ["px", ..] => Px::try_parse_from(&words).err(),
                ["create", rest @ ..] => CreateLease::try_parse_from(rest).err(),
                _ => None,
            };
            assert!(error.is_none(), "{call:?}: {error:?}");
        }
    }
}
