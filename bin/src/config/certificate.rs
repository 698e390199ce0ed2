//! Reads `certificate` blocks. Each names a service whose certificate the agent keeps up to date in
//! files, as the command `quorate certificate` does.

use std::{path::PathBuf, sync::Arc};

use super::{
    error::ConfigError,
    key::{Found, Key, KeyBinding::One, key},
    settings::{CertificateFiles, Handler, Settings, Watch},
    value::Secret,
};

#[derive(Default)]
struct Fields {
    service: Option<String>,
    out: Option<PathBuf>,
    owner: Option<String>,
    password: Option<Secret>,
    reload: Option<String>,
    token: Option<String>,
}

#[rustfmt::skip]
const CERTIFICATE: &[Key<Fields>] = &[
    key("out", One(|c| &mut c.out)),
    key("owner", One(|c| &mut c.owner)),
    key("password", One(|c| &mut c.password)),
    key("reload", One(|c| &mut c.reload)),
    key("service", One(|c| &mut c.service)),
    key("token", One(|c| &mut c.token)),
];

/// Adds the certificates in `certificate` or `certificates`.
pub(super) fn add_certificates(
    settings: &mut Settings,
    found: Found<'_>,
) -> Result<(), ConfigError> {
    let source = found.source;
    for (at, fields) in found.each::<Fields>("certificate", (CERTIFICATE, |_| None))? {
        let wrong = |what| source.syntax(at, format!("certificate: {what}"));
        let watch = fields.watch().map_err(wrong)?;
        match settings.watches.iter().find(|known| target(known) == target(&watch)) {
            // An identical block is no conflict, because the same file may be read twice.
            Some(known) if *known == watch => {}
            Some(_) => {
                let what = "another block writes the same files; set another service, or another \
                            directory in out";
                return Err(wrong(what.into()));
            }
            None => settings.watches.push(watch),
        }
    }
    Ok(())
}

/// The service and the directory, which together determine the files that a watch writes.
fn target(watch: &Watch) -> Option<(&String, &PathBuf)> {
    watch.files().map(|files| (&files.service, &files.dir))
}

impl Fields {
    fn watch(self) -> Result<Watch, String> {
        let service = self.service.ok_or("set service to the name of a service")?;
        let dir = self.out.ok_or("set out to the directory for the files")?;
        let mut files = CertificateFiles::new(&service, dir).map_err(|e| e.to_string())?;
        files.owner = self.owner.unwrap_or_default();
        files.reload = self.reload.unwrap_or_default();
        files.password = self.password.unwrap_or(files.password);
        let path = files.path();
        Ok(Watch { path, token: self.token, handler: Handler::Certificate(Arc::new(files)) })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::files::Format;

    fn watches(format: Format, text: &str) -> Result<Vec<Watch>, String> {
        let mut settings = Settings::default();
        let added = settings.add_text(Path::new("c"), format, text);
        added.map(|()| settings.watches).map_err(|e| e.to_string())
    }

    #[test]
    fn blocks_and_lists_say_the_same() {
        let hcl = r#"
            certificate { service = "web", out = "/a", reload = "true", owner = "b:c" }
            certificate { service = "db", out = "/a", password = "d", token = "e" }
            # The same again.
            certificate { service = "web", out = "/a", reload = "true", owner = "b:c" }
        "#;
        let json = r#"{"certificates": [
            {"service": "web", "out": "/a", "reload": "true", "owner": "b:c"},
            {"service": "db", "out": "/a", "password": "d", "token": "e"}
        ]}"#;
        let found = watches(Format::Hcl, hcl).unwrap();
        assert_eq!(found, watches(Format::Json, json).unwrap());
        let [web, db] = &found[..] else { panic!("{found:?}") };
        assert_eq!(web.path, "/v1/agent/connect/ca/leaf/web?");
        let Handler::Certificate(files) = &web.handler else { panic!("{web:?}") };
        let texts = (&*files.reload, &*files.owner, &*files.password.0);
        assert_eq!(texts, ("true", "b:c", "changeit"));
        assert_eq!(db.token.as_deref(), Some("e"));
        assert!(!format!("{db:?}").contains("\"d\""), "the password is a secret");
    }

    #[test]
    fn mistakes_are_named() {
        for (hcl, want) in [
            (r#"{ out = "/a" }"#, "certificate: set service to the name of a service"),
            (r#"{ service = "web" }"#, "certificate: set out to the directory for the files"),
            (r#"{ service = "../web", out = "/a" }"#, "cannot be the name of a file"),
            (r#"{ service = "web", out = "/a", relaod = "x" }"#, "'certificate.relaod'"),
            (r#""web" { out = "/a" }"#, "write service = \"web\" between the braces"),
            (
                r#"[{service = "a", out = "b"}, {service = "a", out = "b", owner = "c"}]"#,
                "another block writes the same files",
            ),
        ] {
            let equals = if hcl.starts_with('[') { "= " } else { "" };
            let e = watches(Format::Hcl, &format!("certificate {equals}{hcl}")).unwrap_err();
            assert!(e.starts_with("c: line 1, column ") && e.contains(want), "{e}");
        }
    }
}
