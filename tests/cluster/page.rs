//! The coordinator's page in Chromium, on runs of real processes with fake trainers.
//!
//! Without Chromium (see [`chromium`]) the tests are skipped.

mod first_screen;

use std::time::Duration;

use m2t_common::protocol::status::PhaseName;
use rustix::process::Signal;
use testbed::{Browser, Cluster, S3, StoreFault, chromium};

use crate::{held_at, on_at_least, patient, start, wait_held_at};

const DESK: (u32, u32) = (1280, 900);
const PHONE: (u32, u32) = (390, 844);

fn held(step: u64, mut cluster: Cluster) -> Cluster {
    cluster.control.hold(step);
    start(&mut cluster);
    wait_held_at(&cluster, step);
    cluster
}

#[test]
fn the_page_follows_a_run_through_faults_and_carries_out_orders() {
    let Some(program) = chromium() else { return };
    let mut browser = Browser::start(&program, DESK);
    let mut cluster = held_at(12, on_at_least(2));

    // Without a stream, the page asks again and again until it has one.
    browser.block(&["*/api/stream"]);
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#connection", |text| text == "asking again and again");
    browser.wait_for("#phase", |text| text == "training");
    cluster.control.hold(13);
    browser.wait_for("#advance", |text| text.starts_with("13 of 60 steps"));
    browser.block(&[]);
    browser.wait_for("#connection", |text| text == "live");
    browser.wait_for("#fleet-summary", |text| {
        text == "2 machines, 4 of 4 devices host the 4 ranks"
    });
    let title = browser.evaluate("document.title");
    assert_eq!(title, "21 % training · output");

    testbed::signal(cluster.control.pid("b:1").unwrap(), Signal::KILL);
    let row = browser.wait_for("#regroups tbody", |text| text.contains("1 → 2"));
    assert!(row.contains("trainer of device b:1 failed"), "{row}");

    cluster.coordinator().kill();
    browser.wait_for("#gone", |text| {
        text.starts_with("The coordinator has not answered since")
    });
    assert_eq!(browser.evaluate("document.title"), "no coordinator · output");
    cluster.start_coordinator();
    browser.wait_for("#connection", |text| text == "live");
    assert_eq!(browser.text("#gone"), "");

    browser.wait_for("#phase", |text| text == "training");
    browser.click("#order-pause");
    browser.wait_for("#answer", |text| text.starts_with("pausing: "));
    browser.wait_for("#phase", |text| text == "paused");
    assert_eq!(cluster.status().unwrap().phase, PhaseName::Paused);
    browser.click("#order-resume");
    browser.wait_for("#answer", |text| text.starts_with("resumed: "));
    browser.wait_for("#phase", |text| text == "training");

    browser.click("#order-stop");
    browser.wait_for("#confirm-text", |text| text.starts_with("Stop the run?"));
    browser.click("#confirm-no");
    browser.click("#order-stop");
    browser.wait_for("#confirm-yes", |text| text == "Stop");
    browser.click("#confirm-yes");
    browser.wait_for("#connection", |text| text == "the run has ended");
    browser.wait_for("#phase", |text| text == "stopped");
    cluster.expect_exit(4);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_slow_device_a_failing_mirror_and_an_excluded_machine_are_shown() {
    const READMIT: &str = ".machine.bad .orders button:last-child";
    let Some(program) = chromium() else { return };
    let Some(s3) = S3::start() else { return };
    let mut browser = Browser::start(&program, DESK);
    let mut settings = on_at_least(2);
    settings.experiment += "restarts = 0\n";
    let mut cluster = Cluster::new(settings);
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    cluster.control.pace(Duration::from_millis(10));
    cluster.control.pace_of("b:1", Duration::from_millis(20));
    let cluster = held(41, cluster);

    browser.open(&cluster.page_of_operator());
    browser.wait_for("#fleet-summary", |text| {
        text.ends_with("ranks; device b:1 holds the group back: it needs 2.0 times as long as the others")
    });
    browser.click(".machine summary");
    browser.wait_for(".machine table", |text| {
        text.contains("Peers") && text.matches(" ms").count() == 6
    });

    let has = |text: &str, words: &str| {
        String::from_iter(text.split_whitespace()).contains(&words.replace(' ', ""))
    };
    browser.wait_for("#numbers", |text| has(text, "Mirror step 40 up to date"));
    s3.proxy.fail(StoreFault::Denied);
    cluster.control.hold(49);
    browser.wait_for("#numbers", |text| {
        has(text, "Mirror step 40 failing; 8 steps and")
    });
    browser.wait_for("#verdicts", |text| {
        text.contains("falls behind") && text.contains("AccessDenied")
    });

    testbed::signal(cluster.control.pid("b:1").unwrap(), Signal::KILL);
    browser.wait_for(".machine.bad .state", |text| text.starts_with("excluded"));
    let shown = "document.querySelectorAll('.machine .orders button:last-child:not([hidden])').length";
    assert_eq!(browser.evaluate(shown), 1, "only that machine can be readmitted");
    browser.click(".machine.bad summary");
    browser.wait_for(READMIT, |text| text == "Readmit this machine");
    browser.click(READMIT);
    browser.wait_for("#fleet", |text| !text.contains("excluded"));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_click_reaches_an_element_that_moves_away_from_the_pointer() {
    let Some(program) = chromium() else { return };
    let mut browser = Browser::start(&program, DESK);
    browser.evaluate(
        "document.body.innerHTML = '<p hidden>news</p><p id=wanted>wanted</p>'; \
         window.clicked = []; \
         document.body.onmousedown = () => { document.querySelector('p').hidden = false; }; \
         document.body.onclick = (event) => clicked.push(event.target.id);",
    );

    browser.click("#wanted");
    assert_eq!(browser.evaluate("clicked.join()"), "wanted");
}

#[test]
fn beyond_loopback_the_page_is_served_in_tls_and_a_viewer_steers_nothing() {
    let Some(program) = chromium() else { return };
    let mut cluster = Cluster::new(patient());
    cluster.serve_page_at("0.0.0.0:0");
    let cluster = held(13, cluster);
    let announced = cluster.page();
    let (scheme, port) = announced.trim_end_matches('/').rsplit_once(':').unwrap();
    assert!(scheme.starts_with("https://"), "{announced}");
    let page = format!("https://127.0.0.1:{port}/");
    let token = |role: &str| std::fs::read_to_string(cluster.token_file(role)).unwrap();
    let (viewer, operator) = (token("viewer"), token("operator"));

    // The coordinator's own authority signed the certificate, and no browser knows it.
    let refusal = Browser::start(&program, PHONE).refusal(&page);
    assert_eq!(refusal.as_deref(), Some("net::ERR_CERT_AUTHORITY_INVALID"));

    let mut browser = Browser::start(&program, PHONE);
    browser.take_any_certificate();
    browser.open(&page);
    browser.wait_for("#login-title", |text| text == "Log in");
    assert_eq!(
        browser.text("#phase"),
        "…",
        "the page must be empty before the login"
    );
    // A truncated token is refused, and the message does not repeat it.
    browser.type_into("#login-token", &viewer.trim()[..60]);
    browser.click("#login-yes");
    let said = browser.wait_for("#login-answer", |text| !text.is_empty());
    assert!(
        said.contains("copy the whole token") && !said.contains(&viewer[40..60]),
        "{said}"
    );
    browser.type_into("#login-token", &viewer);
    browser.click("#login-yes");
    browser.wait_for("#phase", |text| text == "training");
    browser.wait_for("#role", |text| text == "logged in as viewer");
    assert_eq!(browser.text("#order-pause"), "", "a viewer must have no buttons");

    browser.click("#logout");
    browser.wait_for("#login-title", |text| text == "Log in");
    browser.type_into("#login-token", &operator);
    browser.click("#login-yes");
    browser.wait_for("#role", |text| text == "logged in as operator");
    browser.click("#order-pause");
    browser.wait_for("#answer", |text| text.starts_with("pausing: "));
    browser.wait_for("#phase", |text| text == "paused");
    // The page removes a token from the address.
    browser.open("about:blank");
    browser.open(&format!("{page}#token={}", operator.trim()));
    browser.wait_for("#phase", |text| text == "paused");
    let hash = browser.evaluate("location.hash + document.cookie");
    assert_eq!(hash, "", "scripts must not see the token or the session");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_report_draws_its_runs_and_saves_plots_as_svg_and_png() {
    let Some(program) = chromium() else { return };
    let mut cluster = held_at(13, on_at_least(2));
    cluster.control.fault("b:1", 20, testbed::fake::Fault::Die);
    cluster.control.release();
    cluster.expect_exit(0);
    std::fs::create_dir(cluster.path("<other>")).expect("a new folder");
    std::fs::copy(
        cluster.path("output/metrics.jsonl"),
        cluster.path("<other>/metrics.jsonl"),
    )
    .expect("a copy");
    let mut m2t = cluster.program("m2t");
    m2t.current_dir(cluster.path(""))
        .args(["report", "output", "<other>"]);
    testbed::Process::start("m2t report", &mut m2t).expect_exit(0);

    let mut browser = Browser::start(&program, DESK);
    browser.open(&format!("file://{}", cluster.path("report.html").display()));
    browser.wait_for(".charts", |text| text.contains("<other> "));
    let text = browser.text("body");
    for expected in [
        "2 runs",
        "60 of 60 steps",
        "Regroups of output",
        "a trainer failed",
        "events.jsonl is missing",
    ] {
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
    assert_eq!(
        browser.evaluate("document.querySelectorAll('polyline').length"),
        2 * 7
    );
    // The other run has no recipe, and so neither epochs nor times.
    assert_eq!(browser.text("#axes"), "Steps");
    for (button, content) in ["image/svg+xml", "image/png"].iter().enumerate() {
        let saved = browser.evaluate(&format!(
            "new Promise((done) => {{ HTMLAnchorElement.prototype.click = function () {{ done(this.href); }}; \
             document.querySelectorAll('.save button')[{button}].click(); }})"
        ));
        let saved = saved.to_string();
        assert!(saved.contains(content) && saved.len() > 5000, "{saved}");
    }

    let mut m2t = cluster.program("m2t");
    m2t.current_dir(cluster.path(""))
        .args(["report", "output", "--to", "alone.html"]);
    testbed::Process::start("m2t report", &mut m2t).expect_exit(0);
    browser.open(&format!("file://{}", cluster.path("alone.html").display()));
    browser.wait_for("#axes", |text| text.contains("Epochs"));
    browser.click("#axes [value=epochs]");
    let label = browser.evaluate("document.querySelector('.charts svg').getAttribute('aria-label')");
    assert!(label.to_string().contains("Loss from epoch"), "{label}");

    assert_logarithmic_axes_have_round_ticks(&mut browser);
    assert_eq!(browser.complaints(), [""; 0]);
}

fn assert_logarithmic_axes_have_round_ticks(browser: &mut Browser) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (low, high, expected) in [
        (0.25, 10.0, "0.5 1 2 5 10"),
        (2.5, 9.0, "4 6 8"),
        (0.03, 500.0, "0.1 1 10 100"),
    ] {
        let line = |step, norm| {
            format!(r#"{{"step":{step},"loss":1,"gradient_norm":{norm},"generation":1}}"#) + "\n"
        };
        std::fs::write(folder.path().join("metrics.jsonl"), line(1, low) + &line(2, high))
            .expect("a new file");
        let mut m2t = std::process::Command::new(testbed::Binaries::get().path("m2t"));
        m2t.current_dir(&folder).args(["report", "."]);
        testbed::Process::start("m2t report", &mut m2t).expect_exit(0);
        browser.open(&format!("file://{}/report.html", folder.path().display()));
        browser.wait_for("body", |text| text.contains(&format!("(logarithmic)\n{high}")));
        let labels = "document.querySelectorAll('[aria-label^=Gradient] [text-anchor=end]')";
        let ticks = browser.evaluate(&format!(
            "[...{labels}].map((label) => label.textContent).join(' ')"
        ));
        assert_eq!(ticks, expected);
    }
}
