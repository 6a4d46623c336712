//! A headless Chromium, controlled with its DevTools protocol over a pipe. Messages are JSON texts
//! that end with a zero byte.

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_local_cluster::spawn_bound;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const PROGRAMS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "chrome"];
const COMMAND_TIME_MAX: Duration = Duration::from_secs(30);
const END_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A browser with one page.
pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<String>,
    /// Exceptions in the page, and actions that its content security policy refused.
    faults: Vec<String>,
}

pub fn find_chromium() -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path)
        .flat_map(|directory| PROGRAMS.map(|name| directory.join(name)));
    candidates
        .find(|file| file.is_file())
        .context("Chromium is not installed: apt-get install chromium")
}

impl Browser {
    /// Uses a new profile in `directory`.
    pub fn start(directory: &Path) -> anyhow::Result<Browser> {
        let mut command = Command::new("sh");
        // Chromium uses descriptors 3 and 4.
        command
            .args(["-c", "exec \"$0\" \"$@\" 3<&0 4>&1 0</dev/null 1>/dev/null 2>/dev/null"])
            .arg(find_chromium()?);
        command.args([
            "--headless=new",
            "--remote-debugging-pipe",
            "--no-first-run",
            "--disable-gpu",
            "--disable-lcd-text",
        ]);
        command.args([
            "--hide-scrollbars",
            "--force-color-profile=srgb",
            "--disable-background-networking",
        ]);
        command.arg(format!("--user-data-dir={}", directory.display())).arg("about:blank");
        if std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
            // The sandbox does not work for root.
            command.arg("--no-sandbox");
        }
        let mut process = spawn_bound(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
            .context("starting Chromium")?;
        let commands = process.stdin.take().context("Chromium has no input")?;
        let output = process.stdout.take().context("Chromium has no output")?;
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            let texts = BufReader::new(output).split(0).map_while(Result::ok);
            texts
                .map_while(|text| serde_json::from_slice(&text).ok())
                .try_for_each(|message| sender.send(message))
        });
        let mut browser =
            Browser { process, commands, messages, last_id: 0, session: None, faults: Vec::new() };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let attached = browser.call(
            "Target.attachToTarget",
            json!({"targetId": page["targetId"], "flatten": true}),
        )?;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({}))?;
        }
        Ok(browser)
    }

    /// A test cluster has its own authority, which the browser does not know.
    pub fn accept_any_certificate(&mut self) -> anyhow::Result<()> {
        self.call("Security.setIgnoreCertificateErrors", json!({"ignore": true})).map(drop)
    }

    pub fn open(&mut self, url: &str) -> anyhow::Result<()> {
        let result = self.call("Page.navigate", json!({"url": url}))?;
        ensure!(result.get("errorText").is_none(), "{url}: {}", result["errorText"]);
        Ok(())
    }

    /// Evaluates a JavaScript expression in the page, and waits for a promise.
    pub fn evaluate(&mut self, expression: &str) -> anyhow::Result<Value> {
        let params = json!({
            "expression": expression,
            "awaitPromise": true,
            "returnByValue": true,
            "userGesture": true,
        });
        let mut result = self.call("Runtime.evaluate", params)?;
        ensure!(
            result.get("exceptionDetails").is_none(),
            "{expression}: {}",
            result["exceptionDetails"]["exception"]["description"]
        );
        Ok(result["result"]["value"].take())
    }

    /// Evaluates an expression to a text, without line breaks.
    pub fn text(&mut self, expression: &str) -> anyhow::Result<String> {
        Ok(self
            .evaluate(expression)?
            .as_str()
            .unwrap_or_default()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" "))
    }

    /// Waits until an expression is true in the page.
    pub fn wait_until(&mut self, expression: &str, time_max: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.evaluate(expression)? != true {
            ensure!(
                began.elapsed() < time_max,
                "not true after {} s: {expression}",
                time_max.as_secs()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Replaces the text of an input element.
    pub fn type_into(&mut self, id: &str, text: &str) -> anyhow::Result<()> {
        self.evaluate(&format!(
            "{{ const field = document.getElementById({}); field.focus(); field.select(); }}",
            json!(id)
        ))?;
        if text.is_empty() {
            self.evaluate("document.execCommand('delete')")?;
        } else {
            self.call("Input.insertText", json!({"text": text}))?;
        }
        Ok(())
    }

    pub fn click(&mut self, selector: &str) -> anyhow::Result<()> {
        self.evaluate(&format!("document.querySelector({}).click()", json!(selector)))?;
        Ok(())
    }

    /// Presses or releases the button of the mouse over an element.
    pub fn use_mouse(&mut self, selector: &str, event: &str) -> anyhow::Result<()> {
        let mut params = self.evaluate(&format!(
            "(({{x, y, width, height}}) => ({{x: x + width / 2, y: y + height / 2}}))\
             (document.querySelector({}).getBoundingClientRect())",
            json!(selector)
        ))?;
        for (name, value) in
            [("type", json!(event)), ("button", json!("left")), ("clickCount", json!(1))]
        {
            params[name] = value;
        }
        self.call("Input.dispatchMouseEvent", params).map(drop)
    }

    /// Presses a key without a character, such as `ArrowRight`.
    pub fn press(&mut self, key: &str) -> anyhow::Result<()> {
        for kind in ["rawKeyDown", "keyUp"] {
            self.call("Input.dispatchKeyEvent", json!({"type": kind, "key": key, "code": key}))?;
        }
        Ok(())
    }

    /// `scheme` is `light` or `dark`.
    pub fn set_view(&mut self, scheme: &str, width: u32) -> anyhow::Result<()> {
        let metrics =
            json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics)?;
        self.call(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        )?;
        Ok(())
    }

    /// Returns a PNG of the page between two vertical positions in pixels.
    pub fn screenshot(&mut self, width: u32, top: f64, bottom: f64) -> anyhow::Result<Vec<u8>> {
        let clip = json!({"x": 0, "y": top, "width": width, "height": bottom - top, "scale": 1});
        let result = self.call(
            "Page.captureScreenshot",
            json!({"format": "png", "captureBeyondViewport": true, "clip": clip}),
        )?;
        result["data"]
            .as_str()
            .and_then(|data| BASE64_STANDARD.decode(data).ok())
            .context("the screenshot is not base64")
    }

    pub fn faults(&mut self) -> &[String] {
        while let Ok(message) = self.messages.try_recv() {
            self.record_fault(&message);
        }
        &self.faults
    }

    fn call(&mut self, method: &str, params: Value) -> anyhow::Result<Value> {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            command["sessionId"] = session.as_str().into();
        }
        self.commands
            .write_all(format!("{command}\0").as_bytes())
            .with_context(|| format!("sending {method} to Chromium"))?;
        let deadline = Instant::now() + COMMAND_TIME_MAX;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let mut message = self
                .messages
                .recv_timeout(left)
                .with_context(|| format!("Chromium did not answer {method}"))?;
            if message["id"] == self.last_id {
                if let Some(error) = message.get("error") {
                    bail!("{method}: {error}");
                }
                return Ok(message["result"].take());
            }
            self.record_fault(&message);
        }
    }

    fn record_fault(&mut self, event: &Value) {
        let (params, entry) = (&event["params"], &event["params"]["entry"]);
        match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => {
                self.faults.push(params["exceptionDetails"]["exception"]["description"].to_string())
            }
            // Requests to a killed node fail. A node that starts refuses them without CORS headers.
            Some("Log.entryAdded") if entry["level"] == "error" && entry["source"] != "network" => {
                self.faults.extend(
                    entry["text"]
                        .as_str()
                        .filter(|text| !text.contains("blocked by CORS"))
                        .map(str::to_owned),
                );
            }
            _ => {}
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // A killed browser would leave its child processes.
        self.session = None;
        let _ = self.call("Browser.close", json!({}));
        let began = Instant::now();
        while matches!(self.process.try_wait(), Ok(None)) && began.elapsed() < END_TIME_MAX {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
