//! Drives Chromium through its debugging pipe, as a user would: with keys, and by looking at the
//! page.
//!
//! The messages are those of the DevTools protocol, each followed by a zero byte.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{place, wait::until};

/// Environment variable with the path of Chromium or Chrome.
const VARIABLE: &str = "QUORATE_BROWSER";
const NAMES: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "chrome"];
/// Timeout for an answer, and for the page to show something. It is generous for busy machines.
const SOON: Duration = Duration::from_secs(60);

/// A shell script that moves the pipes to file descriptors 3 and 4, where Chromium expects them.
/// [`Command`] cannot set those.
const SCRIPT: &str = r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#;
/// Chromium's flags. Several of them turn off background features that would use the network.
const FLAGS: [&str; 9] = [
    "--headless",
    "--disable-gpu",
    "--no-first-run",
    "--remote-debugging-pipe",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--disable-dev-shm-usage",
];

/// A browser with one open page. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct Browser {
    child: Child,
    to: ChildStdin,
    from: Receiver<Value>,
    session: Option<String>,
    sent: u64,
    /// Mocked API paths, each with the JSON that the page gets instead of the agent's response.
    invented: Vec<(String, String)>,
    /// The URLs that the page has requested.
    pub(crate) requests: Vec<String>,
    /// Errors in scripts that nobody has handled.
    pub(crate) errors: Vec<String>,
    _profile: TempDir,
}

/// The path of the browser.
fn find() -> Option<PathBuf> {
    if let Some(path) = env::var_os(VARIABLE) {
        return Some(path.into());
    }
    place::find(&NAMES)
}

impl Browser {
    /// Starts the browser.
    ///
    /// # Panics
    /// If it is not installed, or does not start.
    pub(crate) fn start() -> Self {
        let Some(path) = find() else {
            panic!("Chromium is not in PATH; run scripts/setup, or set {VARIABLE} to its path");
        };
        let profile = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT]).arg(path).args(FLAGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        if rustix::process::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
        let to = child.stdin.take().expect("a pipe");
        let out = child.stdout.take().expect("a pipe");
        let (send, from) = channel();
        thread::spawn(move || {
            for message in BufReader::new(out).split(0).map_while(Result::ok) {
                let message = serde_json::from_slice(&message).expect("the browser sends JSON");
                if send.send(message).is_err() {
                    return;
                }
            }
        });
        let mut browser = Self {
            child,
            to,
            from,
            session: None,
            sent: 0,
            invented: Vec::new(),
            requests: Vec::new(),
            errors: Vec::new(),
            _profile: profile,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let id = &target["targetId"];
        let page = browser.call("Target.attachToTarget", json!({"targetId": id, "flatten": true}));
        browser.session = page["sessionId"].as_str().map(String::from);
        for domain in ["Page", "Runtime", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser
    }

    fn send(&mut self, method: &str, params: Value) -> u64 {
        self.sent += 1;
        let mut message = json!({"id": self.sent, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = session.as_str().into();
        }
        self.to.write_all(format!("{message}\0").as_bytes()).expect("the browser is running");
        self.sent
    }

    /// Calls a method of the DevTools protocol.
    ///
    /// # Panics
    /// If it fails, or the browser has ended.
    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        let id = self.send(method, params);
        loop {
            let message = self.from.recv_timeout(SOON);
            let message = message.unwrap_or_else(|e| panic!("no answer to {method}: {e}"));
            if message["id"] == id {
                let error = &message["error"];
                // This error only means that the page was navigating during the call.
                let is_gone = error["message"] == "Inspected target navigated or closed";
                assert!(error.is_null() || is_gone, "{method}: {error}");
                return message["result"].clone();
            }
            self.note(&message);
        }
    }

    /// Handles a DevTools event: records requests and script errors, and accepts confirmation
    /// dialogs.
    fn note(&mut self, event: &Value) {
        let params = &event["params"];
        match event["method"].as_str() {
            Some("Network.requestWillBeSent") => {
                let url = params["request"]["url"].as_str().unwrap_or_default();
                self.requests.push(url.to_owned());
            }
            Some("Fetch.requestPaused") => self.answer(params),
            Some("Runtime.exceptionThrown") => self.errors.push(params.to_string()),
            Some("Page.javascriptDialogOpening") => {
                self.send("Page.handleJavaScriptDialog", json!({"accept": true}));
            }
            _ => {}
        }
    }

    /// Answers requests for a path with this JSON, instead of the agent.
    pub(crate) fn invent(&mut self, path: &str, json: String) {
        self.invented.push((path.to_owned(), json));
        let pattern = |(path, _): &(String, _)| json!({"urlPattern": format!("*{path}*")});
        let patterns: Vec<Value> = self.invented.iter().map(pattern).collect();
        self.call("Fetch.enable", json!({"patterns": patterns}));
    }

    fn answer(&mut self, paused: &Value) {
        let url = paused["request"]["url"].as_str().unwrap_or_default();
        // Leave blocking queries unanswered, because mocked data never changes.
        if url.contains("index=") {
            return;
        }
        let body = self.invented.iter().find(|(path, _)| url.contains(path));
        let body = STANDARD.encode(&body.expect("only these are paused").1);
        let headers = json!([{"name": "X-Consul-Index", "value": "1"}]);
        let answer = json!({"requestId": paused["requestId"], "responseCode": 200,
            "responseHeaders": headers, "body": body});
        self.send("Fetch.fulfillRequest", answer);
    }

    /// Selects `file` in the `<input type="file">` that the JavaScript expression `element`
    /// returns.
    pub(crate) fn choose(&mut self, element: &str, file: &Path) {
        let found = self.call("Runtime.evaluate", json!({"expression": element}));
        let id = &found["result"]["objectId"];
        self.call("DOM.setFileInputFiles", json!({"files": [file], "objectId": id}));
    }

    /// Navigates to `url`.
    pub(crate) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
    }

    /// The value of a JavaScript expression.
    ///
    /// # Panics
    /// If the expression throws.
    pub(crate) fn value(&mut self, expression: &str) -> Value {
        let ask = json!({"expression": expression, "returnByValue": true});
        let answer = self.call("Runtime.evaluate", ask);
        assert_eq!(answer["exceptionDetails"], Value::Null, "{expression}");
        answer["result"]["value"].clone()
    }

    /// Sets the size of the page in pixels.
    pub(crate) fn size(&mut self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": true});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Writes a picture of the page to a PNG file.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub(crate) fn picture(&mut self, file: &Path) {
        let answer = self.call("Page.captureScreenshot", json!({}));
        let png = STANDARD.decode(answer["data"].as_str().unwrap_or_default());
        fs::write(file, png.expect("base64")).expect("a file for the picture");
    }

    /// The visible text of the page.
    pub(crate) fn text(&mut self) -> String {
        self.value("document.body?.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page shows all of these texts.
    ///
    /// # Panics
    /// If it does not show them in time.
    pub(crate) fn shows(&mut self, wanted: &[&str]) {
        until(&format!("the page shows {wanted:?}"), SOON, || {
            let text = self.text();
            if wanted.iter().all(|w| text.contains(w)) { Ok(()) } else { Err(text) }
        });
    }

    /// Presses keys, one after the other: characters, or names such as `Tab` and `Enter`.
    pub(crate) fn press(&mut self, keys: &[&str]) {
        for key in keys {
            let (text, code) = match *key {
                "Enter" => ("\r", 13),
                "Tab" => ("", 9),
                " " => (" ", 32),
                other => (other, 0),
            };
            let mut event = json!({"type": "keyDown", "key": key, "text": text});
            event["windowsVirtualKeyCode"] = code.into();
            self.call("Input.dispatchKeyEvent", event.clone());
            event["type"] = "keyUp".into();
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Presses Tab until the element with this text or label has the focus.
    ///
    /// # Panics
    /// If none of the next 100 elements has it.
    pub(crate) fn tab_to(&mut self, wanted: &str) {
        let name = "(e => e.labels?.[0]?.innerText ?? e.innerText)(document.activeElement)";
        let mut passed = Vec::new();
        for _ in 0..100 {
            self.press(&["Tab"]);
            let name = self.value(name).as_str().unwrap_or_default().trim().to_owned();
            if name == wanted {
                return;
            }
            passed.push(name);
        }
        panic!("{wanted:?} cannot be reached with the Tab key: {passed:?}");
    }

    /// Types text into the element that has the focus.
    pub(crate) fn write(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text}));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
