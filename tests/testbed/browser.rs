//! A headless browser, controlled over the DevTools protocol.
//!
//! The protocol uses two pipes (`--remote-debugging-pipe`: JSON with a zero byte after each message), which
//! Chromium expects as descriptors 3 and 4. A shell creates them from its standard input and output.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::PATIENCE;
use super::skip::{installed, skip};

const LOOK: Duration = Duration::from_millis(20);

const NAMES: [&str; 5] = [
    "chromium",
    "chromium-browser",
    "google-chrome",
    "chrome",
    "chrome-headless-shell",
];

/// A browser with one page. Dropping it ends it.
pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    /// Events that arrived while waiting for an answer.
    events: VecDeque<Value>,
    session: Option<String>,
    next_id: u64,
    _profile: TempDir,
}

/// Returns the browser named by `M2T_CHROMIUM`, or the first known one in `PATH`. If there is none, the test
/// is skipped.
pub fn chromium() -> Option<PathBuf> {
    let named = std::env::var_os("M2T_CHROMIUM").map(PathBuf::from);
    let found = named.or_else(|| NAMES.into_iter().find_map(installed));
    if found.is_none() {
        skip("Chromium is not installed (Debian: apt install chromium; or set M2T_CHROMIUM)");
    }
    found
}

impl Browser {
    pub fn start(program: &std::path::Path, (width, height): (u32, u32)) -> Self {
        let profile = tempfile::tempdir().expect("a temporary folder can be made");
        let mut command = Command::new("sh");
        command
            .args(["-c", "exec \"$@\" 3<&0 4>&1 >/dev/null 2>&1 </dev/null", "sh"])
            .arg(program)
            .args([
                "--headless",
                "--remote-debugging-pipe",
                "--disable-gpu",
                "--no-first-run",
            ])
            .args(["--disable-dev-shm-usage", "--disable-background-networking"])
            .args([
                "--disable-component-update",
                "--disable-sync",
                "--no-proxy-server",
            ])
            .arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost")
            .arg(format!("--window-size={width},{height}"))
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        if rustix::process::geteuid().is_root() {
            // Chromium's sandbox does not work as root. The browser opens only this project's page.
            command.arg("--no-sandbox");
        }
        let mut process = command.spawn().expect("sh runs");
        let commands = process.stdin.take().expect("standard input is piped");
        let answers = BufReader::new(process.stdout.take().expect("standard output is piped"));
        let (heard, messages) = channel();
        std::thread::spawn(move || {
            for message in answers.split(0).map_while(Result::ok) {
                let message = serde_json::from_slice(&message).expect("the protocol is JSON");
                if heard.send(message).is_err() {
                    return;
                }
            }
        });
        let mut browser = Self {
            process,
            commands,
            messages,
            events: VecDeque::new(),
            session: None,
            next_id: 0,
            _profile: profile,
        };
        browser.attach();
        browser
    }

    fn attach(&mut self) {
        let target = self.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let target = json!({ "targetId": target["targetId"], "flatten": true });
        let session = self.call("Target.attachToTarget", &target);
        self.session = Some(
            session["sessionId"]
                .as_str()
                .expect("a session has an id")
                .to_owned(),
        );
        for domain in ["Page.enable", "Runtime.enable", "Log.enable", "Network.enable"] {
            self.call(domain, &json!({}));
        }
    }

    /// Gives the page exactly this size. A window has a frame, and a least width that is more than a phone's.
    pub fn resize(&mut self, (width, height): (u32, u32)) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &metrics);
    }

    /// Saves what the window shows as `NAME.png`, if `M2T_SCREENSHOTS` names a folder.
    pub fn screenshot(&mut self, name: &str) {
        if let Some(folder) = std::env::var_os("M2T_SCREENSHOTS") {
            let file = PathBuf::from(folder).join(format!("{name}.png"));
            std::fs::write(file, self.capture("png")).expect("the folder can be written");
        }
    }

    /// Returns what the window shows as a file of this `format`: png, jpeg or webp.
    pub fn capture(&mut self, format: &str) -> Vec<u8> {
        let answer = self.call("Page.captureScreenshot", &json!({ "format": format }));
        let encoded = answer["data"].as_str().expect("a screenshot has data");
        BASE64_STANDARD
            .decode(encoded)
            .expect("the protocol sends Base64")
    }

    pub fn take_any_certificate(&mut self) {
        self.call("Security.enable", &json!({}));
        self.call("Security.setIgnoreCertificateErrors", &json!({ "ignore": true }));
    }

    pub fn open(&mut self, address: &str) {
        assert_eq!(self.refusal(address), None, "{address}");
    }

    /// Opens an address. Returns the browser's error if it cannot.
    pub fn refusal(&mut self, address: &str) -> Option<String> {
        let answer = self.call("Page.navigate", &json!({ "url": address }));
        answer["errorText"].as_str().map(str::to_owned)
    }

    pub fn block(&mut self, patterns: &[&str]) {
        self.call("Network.setBlockedURLs", &json!({ "urls": patterns }));
    }

    pub fn evaluate(&mut self, expression: &str) -> Value {
        let asked = json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let answer = self.call("Runtime.evaluate", &asked);
        assert!(answer["exceptionDetails"].is_null(), "{expression}: {answer}");
        answer["result"]["value"].clone()
    }

    /// Returns the text of the first element that matches `selector`; empty if it is missing or invisible.
    pub fn text(&mut self, selector: &str) -> String {
        let text = format!(
            "(() => {{ const element = document.querySelector({selector:?}); return element?.checkVisibility() ? element.innerText : ''; }})()"
        );
        let text = self.evaluate(&text);
        text.as_str().unwrap_or_default().to_owned()
    }

    pub fn wait_for(&mut self, selector: &str, wanted: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let text = self.text(selector);
            if wanted(&text) {
                return text;
            }
            assert!(Instant::now() < deadline, "{selector} is still {text:?}");
            std::thread::sleep(LOOK);
        }
    }

    /// Clicks on the centre of an element once it is visible. A page that updates itself can move the element away from
    /// the pointer; such a click is kept from the page, and repeated.
    pub fn click(&mut self, selector: &str) {
        let guard = format!(
            "window.hasMissed = true; \
             addEventListener('click', (event) => {{ \
               window.hasMissed = !document.querySelector({selector:?})?.contains(event.target); \
               if (window.hasMissed) {{ event.preventDefault(); event.stopImmediatePropagation(); }} \
             }}, {{ capture: true, once: true }})"
        );
        let deadline = Instant::now() + PATIENCE;
        loop {
            let middle = self.middle(selector);
            if !middle.is_null() {
                self.evaluate(&guard);
                for kind in ["mousePressed", "mouseReleased"] {
                    let event = json!({ "type": kind, "x": middle[0], "y": middle[1], "button": "left", "clickCount": 1 });
                    self.call("Input.dispatchMouseEvent", &event);
                }
                // A click that has loaded another page leaves no such variable.
                if self.evaluate("window.hasMissed") != true {
                    return;
                }
            }
            assert!(Instant::now() < deadline, "{selector} is invisible or covered");
            std::thread::sleep(LOOK);
        }
    }

    pub fn type_into(&mut self, selector: &str, text: &str) {
        let focus = format!(
            "(() => {{ const field = document.querySelector({selector:?}); field.focus(); field.select(); }})()"
        );
        self.evaluate(&focus);
        self.call("Input.insertText", &json!({ "text": text.trim() }));
    }

    /// Presses a key, such as `a`, `Enter` or `ArrowLeft`, wherever the focus is.
    pub fn press(&mut self, key: &str) {
        let text = match key {
            "Enter" => "\r",
            _ if key.chars().count() == 1 => key,
            _ => "",
        };
        for event in [
            json!({ "type": "keyDown", "key": key, "text": text }),
            json!({ "type": "keyUp", "key": key }),
        ] {
            self.call("Input.dispatchKeyEvent", &event);
        }
    }

    /// Clicks on an element that saves a file, and waits until the browser has written that as `to`.
    pub fn download(&mut self, selector: &str, to: &std::path::Path) {
        self.call(
            "Page.setDownloadBehavior",
            &json!({ "behavior": "allow", "downloadPath": to.parent() }),
        );
        self.click(selector);

        let deadline = Instant::now() + PATIENCE;
        while !to.metadata().is_ok_and(|file| file.len() > 0) {
            assert!(Instant::now() < deadline, "{} was not saved", to.display());
            std::thread::sleep(LOOK);
        }
    }

    /// Scrolls an element into view and returns its centre; null if it is invisible.
    fn middle(&mut self, selector: &str) -> Value {
        let middle = format!(
            "(() => {{ const element = document.querySelector({selector:?}); if (!element?.checkVisibility()) return null; \
             element.scrollIntoView({{ block: 'center' }}); const box = element.getBoundingClientRect(); \
             return [box.x + box.width / 2, box.y + box.height / 2]; }})()"
        );
        self.evaluate(&middle)
    }

    /// Returns exceptions of the page's scripts and violations of its security policy.
    pub fn complaints(&mut self) -> Vec<String> {
        // The browser sends earlier events before this answer.
        self.evaluate("1");
        let is_complaint = |event: &&Value| {
            let source = event["params"]["entry"]["source"].as_str();
            event["method"] == "Runtime.exceptionThrown" || matches!(source, Some("security" | "javascript"))
        };
        self.events
            .iter()
            .filter(is_complaint)
            .map(Value::to_string)
            .collect()
    }

    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.next_id += 1;
        let id = self.next_id;
        let mut message = json!({ "id": id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.commands
            .write_all(format!("{message}\0").as_bytes())
            .and_then(|()| self.commands.flush())
            .unwrap_or_else(|error| panic!("cannot send {method} to the browser: {error}"));
        loop {
            match self.messages.recv_timeout(PATIENCE) {
                Ok(mut answer) if answer["id"] == id => {
                    let problem = answer["error"]["message"].as_str();
                    if problem.is_some_and(|problem| problem.contains("navigated")) {
                        std::thread::sleep(LOOK);
                        return self.call(method, parameters);
                    }
                    assert!(answer["error"].is_null(), "{method}: {answer}");
                    return answer["result"].take();
                }
                Ok(event) => self.events.push_back(event),
                Err(RecvTimeoutError::Timeout) => panic!("the browser did not answer {method}"),
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the browser exited before it answered {method}")
                }
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
