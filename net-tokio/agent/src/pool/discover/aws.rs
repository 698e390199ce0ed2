//! Consul's `provider=aws`: finds hosts with a tag in Amazon's cloud. Amazon's program `aws` asks
//! for them, because it knows where the credentials and the region come from.

use serde_json::json;

use super::Source;

/// Settings with credentials, and the environment variables that pass them to the `aws` CLI.
/// Arguments would be visible to every user of the machine.
const SECRETS: [(&str, &str); 3] = [
    ("access_key_id", "AWS_ACCESS_KEY_ID"),
    ("secret_access_key", "AWS_SECRET_ACCESS_KEY"),
    ("session_token", "AWS_SESSION_TOKEN"),
];

/// Splits a text into words such as `tag_key=role`. Inside double quotes, spaces are kept and a
/// backslash escapes the next character.
pub(super) fn words(text: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut is_quoted = false;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let last = words.len() - 1;
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => words[last].extend(chars.next()),
            c if c.is_whitespace() && !is_quoted => words.push(String::new()),
            c => words[last].push(c),
        }
    }
    words
}

/// Parses `provider=aws tag_key=KEY tag_value=VALUE` with Consul's other settings. Returns `None`
/// if the tag's key or value is missing, or for `service=ecs`, which is not supported.
pub(super) fn parse(text: &str, port: u16) -> Option<Source> {
    let words = words(text);
    let get = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
    let key = get("tag_key")?;
    let value = get("tag_value")?;
    if get("service") == Some("ecs") {
        return None;
    }
    let wanted = match get("addr_type") {
        Some("public_v4") => "PublicIpAddress",
        Some("public_v6") => "NetworkInterfaces[].Ipv6Addresses[].Ipv6Address",
        _ => "PrivateIpAddress",
    };
    let filters = json!([
        {"Name": format!("tag:{key}"), "Values": [value]},
        {"Name": "instance-state-name", "Values": ["running"]},
    ]);
    let mut command =
        ["aws", "ec2", "describe-instances", "--output=text"].map(String::from).to_vec();
    command.push(format!("--query=Reservations[].Instances[].{wanted}"));
    command.push(format!("--filters={filters}"));
    let options = [("region", "region"), ("endpoint", "endpoint-url")];
    let given = options.iter().filter_map(|(key, option)| Some((option, get(key)?)));
    command.extend(given.map(|(option, value)| format!("--{option}={value}")));
    let variables = SECRETS.iter().filter_map(|(key, name)| Some((*name, get(key)?.to_owned())));
    Some(Source::Exec { command, variables: variables.collect(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_become_arguments_and_secrets_do_not() {
        let command = |text: &str| match parse(text, 8301) {
            Some(Source::Exec { command, variables, .. }) => (command.join(" "), variables),
            other => panic!("{text}: {other:?}"),
        };
        let begin = "aws ec2 describe-instances --output=text --query=Reservations[].Instances[]";
        let filters = |key: &str, value: &str| {
            format!(r#"--filters=[{{"Name":"tag:{key}","Values":["{value}"]}},"#)
                + r#"{"Name":"instance-state-name","Values":["running"]}]"#
        };
        let (plain, variables) = command("provider=aws tag_key=role tag_value=consul");
        assert_eq!(plain, format!("{begin}.PrivateIpAddress {}", filters("role", "consul")));
        assert_eq!(variables, []);
        let (all, variables) = command(
            r#"provider=aws  region=eu-west-1 tag_key=Name tag_value="a, b" addr_type=public_v4
            access_key_id=KEY secret_access_key=SECRET endpoint=http://127.0.0.1:1"#,
        );
        let end = "--region=eu-west-1 --endpoint-url=http://127.0.0.1:1";
        assert_eq!(all, format!("{begin}.PublicIpAddress {} {end}", filters("Name", "a, b")));
        let names = variables.iter().map(|(name, value)| format!("{name}={value}"));
        let want = ["AWS_ACCESS_KEY_ID=KEY", "AWS_SECRET_ACCESS_KEY=SECRET"];
        assert_eq!(names.collect::<Vec<_>>(), want);
        for text in ["provider=aws", "provider=aws tag_key=a tag_value=b service=ecs"] {
            assert_eq!(parse(text, 8301), None);
        }
    }
}
