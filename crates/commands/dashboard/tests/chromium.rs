//! Drives headless Chromium over its DevTools pipe, which carries NUL-terminated JSON messages.

use std::{
    fs::{self, File, OpenOptions},
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command},
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tempfile::TempDir;

pub(crate) struct Browser {
    process: Child,
    to: File,
    from: BufReader<File>,
    calls: u64,
    session: Option<String>,
    /// The uncaught JavaScript exceptions so far.
    pub(crate) thrown: Vec<String>,
    _folder: TempDir,
}

impl Browser {
    /// Starts the browser that `TINA_BROWSER` names, or `chromium` by default.
    pub(crate) fn start() -> Self {
        let program = std::env::var("TINA_BROWSER").unwrap_or_else(|_| "chromium".to_owned());
        let folder = tempfile::tempdir().unwrap();
        let [to, from] = ["to", "from"].map(|name| folder.path().join(name));
        assert!(
            Command::new("mkfifo")
                .args([&to, &from])
                .status()
                .unwrap()
                .success()
        );
        let start = "exec \"$0\" --headless=new --no-sandbox --disable-gpu --remote-debugging-pipe \
                     --disable-background-networking --disable-component-update --disable-sync --no-first-run \
                     --allow-file-access-from-files --user-data-dir=profile 3<to 4>from 2>log";
        let mut command = Command::new("sh");
        let process = command
            .args(["-c", start, &program])
            .current_dir(folder.path())
            .spawn()
            .unwrap();
        let to = OpenOptions::new().write(true).open(to).unwrap();
        let from = BufReader::new(File::open(from).unwrap());
        let (calls, session, thrown) = (0, None, Vec::new());
        let mut browser = Self {
            process,
            to,
            from,
            calls,
            session,
            thrown,
            _folder: folder,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", attach);
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        browser.call("Runtime.enable", json!({}));
        browser.call("Page.enable", json!({}));
        browser.call("Performance.enable", json!({"timeDomain": "threadTicks"}));
        browser
    }

    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut message = json!({"id": self.calls, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = session.as_str().into();
        }
        self.to
            .write_all(format!("{message}\0").as_bytes())
            .unwrap();
        loop {
            let mut bytes = Vec::new();
            self.from.read_until(0, &mut bytes).unwrap();
            bytes.pop();
            let mut answer: Value = serde_json::from_slice(&bytes).expect("the browser ended");
            if answer["method"] == "Runtime.exceptionThrown" {
                self.thrown.push(answer["params"].to_string());
            }
            if answer["id"] == self.calls {
                assert!(answer["error"].is_null(), "{method}: {answer}");
                return answer["result"].take();
            }
        }
    }

    /// Evaluates a JavaScript expression in the page.
    pub(crate) fn eval(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let mut answer = self.call("Runtime.evaluate", params);
        assert!(
            answer["exceptionDetails"].is_null(),
            "{expression}: {answer}"
        );
        answer["result"]["value"].take()
    }

    /// Waits until an expression is true.
    pub(crate) fn wait(&mut self, expression: &str) {
        self.wait_for(expression, Duration::from_secs(30));
    }

    pub(crate) fn wait_for(&mut self, expression: &str, patience: Duration) {
        let begun = Instant::now();
        while self.eval(&format!("Boolean({expression})")) != true {
            let text = "document.body.innerText.slice(0, 1500)";
            assert!(
                begun.elapsed() < patience,
                "{expression}: {}",
                self.eval(text)
            );
            sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the first element that matches a selector shows these words.
    pub(crate) fn wait_for_text(&mut self, selector: &str, words: &str) {
        let (selector, words) = (json!(selector), json!(words));
        self.wait(&format!(
            "document.querySelector({selector})?.innerText.includes({words})"
        ));
    }

    pub(crate) fn assert_nothing_thrown(&self) {
        assert_eq!(self.thrown, Vec::<String>::new());
    }

    pub(crate) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": "about:blank"}));
        self.call("Page.navigate", json!({"url": url}));
    }

    /// Sets the viewport size in CSS pixels, and the preferred color scheme.
    pub(crate) fn look(&mut self, width: u32, height: u32, dark: bool) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500});
        self.call("Emulation.setDeviceMetricsOverride", size);
        let scheme =
            json!({"name": "prefers-color-scheme", "value": if dark { "dark" } else { "light" }});
        self.call("Emulation.setEmulatedMedia", json!({"features": [scheme]}));
    }

    /// Presses and releases the mouse at a place that a script returns as `[x, y]`. `count` is 2 for
    /// the second click of a double click.
    pub(crate) fn click_at(&mut self, place: &str, count: u32) {
        let place = self.eval(place);
        for kind in ["mouseMoved", "mousePressed", "mouseReleased"] {
            let event = json!({"type": kind, "x": place[0], "y": place[1], "button": "left", "clickCount": count});
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Replaces the text of the element that a script returns, as a keyboard does.
    pub(crate) fn fill(&mut self, element: &str, text: &str) {
        self.wait(element);
        self.eval(&format!("{element}.focus(); {element}.select()"));
        self.call("Input.insertText", json!({"text": text}));
    }

    pub(crate) fn press(&mut self, key: &str) {
        for kind in ["keyDown", "keyUp"] {
            let text = if key == "Enter" { "\r" } else { "" };
            let code = match key {
                "Enter" => 13,
                "ArrowLeft" => 37,
                "ArrowUp" => 38,
                _ => 9,
            };
            let event = json!({"type": kind, "key": key, "code": key, "text": text, "windowsVirtualKeyCode": code});
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Saves a screenshot of the viewport as WebP.
    pub(crate) fn screenshot(&mut self, path: &Path) {
        sleep(Duration::from_millis(300));
        let shot = self.call(
            "Page.captureScreenshot",
            json!({"format": "webp", "quality": 70}),
        );
        fs::write(path, from_base64(shot["data"].as_str().unwrap())).unwrap();
    }

    /// Returns the CPU time that the page has used, in milliseconds.
    pub(crate) fn busy(&mut self) -> f64 {
        let metrics = self.call("Performance.getMetrics", json!({}));
        let mut all = metrics["metrics"].as_array().unwrap().iter();
        let tasks = all.find(|metric| metric["name"] == "TaskDuration").unwrap();
        1000.0 * tasks["value"].as_f64().unwrap()
    }

    /// Returns the private memory of the renderer process, in MB.
    pub(crate) fn memory(&mut self) -> u64 {
        self.call("HeapProfiler.collectGarbage", json!({}));
        let session = self.session.take();
        let processes = self.call("SystemInfo.getProcessInfo", json!({}));
        self.session = session;
        let all = processes["processInfo"].as_array().unwrap().iter();
        let private = |process: &Value| {
            let rollup =
                fs::read_to_string(format!("/proc/{}/smaps_rollup", process["id"])).unwrap();
            let lines = rollup.lines().filter(|line| line.starts_with("Private_"));
            lines
                .map(|line| {
                    line.split_whitespace()
                        .nth(1)
                        .unwrap()
                        .parse::<u64>()
                        .unwrap()
                })
                .sum::<u64>()
                / 1024
        };
        all.filter(|process| process["type"] == "renderer")
            .map(private)
            .max()
            .unwrap()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.session = None;
        let _ = self
            .to
            .write_all(b"{\"id\": 0, \"method\": \"Browser.close\"}\0");
        let _ = self.process.wait();
    }
}

fn from_base64(text: &str) -> Vec<u8> {
    let value = |c: u8| match c {
        b'A'..=b'Z' => c - b'A',
        b'a'..=b'z' => c - b'a' + 26,
        b'0'..=b'9' => c - b'0' + 52,
        b'+' => 62,
        _ => 63,
    };
    let digits: Vec<u8> = text.bytes().filter(|c| *c != b'=').map(value).collect();
    let bits = |four: &[u8]| {
        four.iter()
            .fold(0u32, |bits, digit| bits << 6 | u32::from(*digit))
    };
    let three = |four: &[u8]| {
        let bits = bits(four) << (6 * (4 - four.len()));
        bits.to_be_bytes()[1..four.len()].to_vec()
    };
    digits.chunks(4).flat_map(three).collect()
}
