//! Shell completions. The scripts get their candidates from `quorate completion next`, so an
//! installed script stays correct after an upgrade.

use std::{env, fs, io, path::Path, process::ExitCode};

use super::{
    parse::Parsed,
    table::{self, Operands, Spec},
    topics,
};
use crate::{
    flag::Takes,
    output::{fail, print},
};

const BASH: &str = r#"_quorate() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        COMPREPLY+=("${line%%$'\t'*}")
    done < <("$1" completion next "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
}
complete -o default -F _quorate quorate
"#;

const ZSH: &str = r#"#compdef quorate
_quorate() {
    local line
    local -a found
    while IFS= read -r line; do
        found+=("${line/$'\t'/:}")
    done < <("${(Q)words[1]}" completion next "${(@Q)words[2,CURRENT]}" 2>/dev/null)
    if (( $#found )); then
        _describe quorate found
    else
        compset -P '-*='
        _files
    fi
}
if [ "$funcstack[1]" = _quorate ]; then _quorate "$@"; else compdef _quorate quorate; fi
"#;

const FISH: &str = r#"function __quorate
    set -l words (commandline -opc) (commandline -ct)
    $words[1] completion next $words[2..] 2>/dev/null
end
complete -c quorate -n 'count (__quorate) >/dev/null' -f -a '(__quorate)'
"#;

/// Prints the completion script for a shell, or the candidate words when that script calls back.
pub(crate) fn command(p: &Parsed) -> ExitCode {
    match p.operands().as_slice() {
        ["bash"] => print(BASH),
        ["zsh"] => print(ZSH),
        ["fish"] => print(FISH),
        ["next", words @ ..] => print(&next(words)),
        _ => fail(&p.spec.wrong_usage("name one shell: bash, zsh or fish")),
    }
}

/// The files that shells read at startup, and the lines in them that load the completions.
const STARTUP: [(&str, &str); 3] = [
    (".bashrc", "source <(quorate completion bash)\n"),
    (".zshrc", "source <(quorate completion zsh)\n"),
    (".config/fish/config.fish", "quorate completion fish | source\n"),
];

/// `quorate -autocomplete-install` and `-autocomplete-uninstall`: changes the startup files of the
/// user's shells.
pub(crate) fn install(wanted: bool) -> ExitCode {
    let Some(home) = env::home_dir() else { return fail("HOME is not set") };
    match change_startup(&home, wanted) {
        Ok(changed) if changed.is_empty() => fail(&format!(
            "nothing to change: the completions are {} the startup files of bash, zsh and fish, or \
             you have none of these files",
            if wanted { "already in" } else { "not in" }
        )),
        Ok(changed) => print(&format!("Changed for new shells: {}\n", changed.join(", "))),
        Err(e) => fail(&format!("cannot change the startup files of your shells: {e}")),
    }
}

/// Adds the lines that load the completions to the shells' startup files, or removes them. Returns
/// the files that have changed.
fn change_startup(home: &Path, wanted: bool) -> io::Result<Vec<&'static str>> {
    let mut changed = Vec::new();
    for (file, line) in STARTUP {
        let path = home.join(file);
        let old = match fs::read_to_string(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            read => read?,
        };
        if old.contains(line) == wanted {
            continue;
        }
        let end = if old.is_empty() || old.ends_with('\n') { "" } else { "\n" };
        let new = if wanted { format!("{old}{end}{line}") } else { old.replace(line, "") };
        fs::write(&path, new)?;
        changed.push(file);
    }
    Ok(changed)
}

/// The completions for the last of `words`, one per line, each with a tab and a description. If
/// there are none, the shell completes file names.
fn next(words: &[&str]) -> String {
    let Some((current, before)) = words.split_last() else { return String::new() };
    let owned: Vec<String> = before.iter().map(ToString::to_string).collect();
    let mut found = match table::select(&owned) {
        Some((spec, rest)) => arguments(spec, rest, current),
        None => commands(before),
    };
    found.retain(|(word, _)| word.starts_with(current));
    found.iter().map(|(word, about)| format!("{word}\t{about}\n")).collect()
}

/// The subcommands that can follow the words `before`, with their summaries.
fn commands(before: &[&str]) -> Vec<(String, &'static str)> {
    let last_word = |name: &str| name.rsplit(' ').next().unwrap_or(name).to_owned();
    topics::children(&before.join(" ")).map(|t| (last_word(t.name), t.summary)).collect()
}

/// The flags of a command, with as many dashes as the current word has.
fn arguments(spec: &Spec, rest: &[String], current: &str) -> Vec<(String, &'static str)> {
    let is_value = rest.last().is_some_and(|word| {
        let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
        let flag = flag.and_then(|name| spec.flag(name));
        // bash splits `-flag=value` into three words.
        word == "=" || flag.is_some_and(|flag| flag.takes != Takes::Switch)
    });
    let wants_flag = current.starts_with('-') || spec.operands == Operands::None;
    if is_value || !wants_flag {
        return Vec::new();
    }
    let dashes = if current.starts_with("--") { "--" } else { "-" };
    let flags = spec.flags().filter(|flag| !flag.help.is_empty());
    let first_sentence = |text: &'static str| text.split(". ").next().unwrap_or(text);
    flags.map(|flag| (format!("{dashes}{}", flag.name), first_sentence(flag.help))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        let line: Vec<&str> = line.split(' ').collect();
        next(&line).lines().map(|l| l.split('\t').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn commands_and_flags_are_completed() {
        assert_eq!(words("mem"), ["members"]);
        assert_eq!(words("k"), ["keygen", "keyring", "kv"]);
        assert_eq!(words("kv "), ["delete", "export", "get", "import", "put", "revert"]);
        assert_eq!(words("operator raft r"), ["recover", "remove-peer"]);
        assert_eq!(words("agent -dev -config-d"), ["-config-dir"]);
        assert_eq!(words("agent --config-d"), ["--config-dir"]);
        assert_eq!(next(&["acl", "to"]), "token\tManage ACL tokens\n");
        assert!(words("members ").contains(&"-detailed".to_owned()));
    }

    #[test]
    fn the_shell_completes_files() {
        for line in ["agent -config-dir ", "agent -config-dir = /e", "validate ", "nonsense "] {
            assert!(words(line).is_empty(), "{line}");
        }
    }

    #[test]
    fn startup_files_are_changed_once_and_back() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".bashrc");
        fs::write(&file, "alias l=ls").unwrap();
        assert_eq!(change_startup(home.path(), true).unwrap(), [".bashrc"]);
        assert!(change_startup(home.path(), true).unwrap().is_empty());
        let text = fs::read_to_string(&file).unwrap();
        assert_eq!(text, "alias l=ls\nsource <(quorate completion bash)\n");
        assert_eq!(change_startup(home.path(), false).unwrap(), [".bashrc"]);
        assert_eq!(fs::read_to_string(&file).unwrap(), "alias l=ls\n");
    }
}
