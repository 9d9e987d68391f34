//! Tests of the fake Hetzner Cloud, through its API.

use std::time::Duration;

use runtime_kit::SteppedClock;

use super::*;
use crate::faults::Settings;

fn create(name: &str) -> Request {
    let body = json!({
        "name": name, "server_type": "cx23", "image": "debian-12", "location": "nbg1",
        "labels": {"team": "x"},
    });
    Request::new(Verb::POST, "/v1/servers", &[], Some(body))
}

fn project(clock: &SteppedClock) -> Hetzner {
    Hetzner::new(Script::default(), None, Arc::new(clock.clone())).unwrap()
}

async fn answer(fake: &Hetzner, request: Request) -> FakeResponse {
    match fake.handle(request).await {
        CallEnd::Respond(answer) => answer,
        CallEnd::Drop => panic!("dropped"),
    }
}

async fn call(fake: &Hetzner, request: Request) -> (u16, Value) {
    answer(fake, request).await.into_parts()
}

async fn status_of(fake: &Hetzner, request: Request) -> u16 {
    let (status, _) = call(fake, request).await;
    status
}

async fn get(fake: &Hetzner, path: &str, query: &[(&str, &str)]) -> (u16, Value) {
    call(fake, Request::new(Verb::GET, path, query, None)).await
}

async fn assert_no_violations(fake: &Hetzner) {
    let (_, violations) = get(fake, "/fake/violations", &[]).await;
    assert_eq!(violations, json!([]));
}

#[tokio::test]
async fn a_server_is_created_started_and_deleted_by_actions() {
    let clock = SteppedClock::default();
    let fake = project(&clock);
    let (status, created) = call(&fake, create("a")).await;
    assert_eq!(status, 201);
    assert_eq!(created["server"]["status"], "initializing");
    assert_eq!(created["server"]["location"]["name"], "nbg1");
    assert_eq!(created["action"]["command"], "create_server");
    assert_eq!(created["next_actions"][0]["command"], "start_server");
    let path = format!("/v1/servers/{}", created["server"]["id"]);
    let running = format!("{path}/actions");
    // A boot takes 200 ms by default. Every third of that time, this records the status of the
    // server and the number of its running actions.
    let mut seen = vec![];
    for _ in 0..4 {
        let (_, server) = get(&fake, &path, &[]).await;
        let (_, actions) = get(&fake, &running, &[("status", "running")]).await;
        let count = actions["actions"].as_array().unwrap().len();
        seen.push((server["server"]["status"].clone(), count));
        clock.advance(Duration::from_millis(67));
    }
    let steps = [
        ("initializing", 2),
        ("off", 1),
        ("starting", 1),
        ("running", 0),
    ];
    let wanted: Vec<_> = steps.map(|(status, count)| (json!(status), count)).into();
    assert_eq!(seen, wanted);
    let (status, _) = call(&fake, Request::new(Verb::DELETE, &path, &[], None)).await;
    assert_eq!(status, 200);
    let (_, deleting) = get(&fake, &path, &[]).await;
    assert_eq!(deleting["server"]["status"], "deleting");
    clock.advance(Duration::from_secs(1));
    let (status, gone) = get(&fake, &path, &[]).await;
    assert_eq!((status, &gone["error"]["code"]), (404, &json!("not_found")));
    assert_no_violations(&fake).await;
}

#[tokio::test]
async fn a_name_is_used_once_in_a_project_until_its_server_is_gone() {
    let clock = SteppedClock::default();
    let fake = project(&clock);
    let (_, created) = call(&fake, create("a")).await;
    let (status, refused) = call(&fake, create("a")).await;
    let code = &refused["error"]["code"];
    assert_eq!((status, code), (409, &json!("uniqueness_error")));
    let path = format!("/v1/servers/{}", created["server"]["id"]);
    call(&fake, Request::new(Verb::DELETE, &path, &[], None)).await;
    assert_eq!(status_of(&fake, create("a")).await, 409);
    clock.advance(Duration::from_secs(1));
    assert_eq!(status_of(&fake, create("a")).await, 201);
    assert_no_violations(&fake).await;
}

#[tokio::test]
async fn a_list_has_pages_names_and_labels() {
    let clock = SteppedClock::default();
    let fake = project(&clock);
    for name in ["a", "b", "c"] {
        call(&fake, create(name)).await;
    }
    // Returns the names on a page, and the number of the next page.
    let names = async |query: &[(&str, &str)]| {
        let (_, list) = get(&fake, "/v1/servers", query).await;
        let servers = list["servers"].as_array().unwrap();
        let names = servers
            .iter()
            .map(|server| server["name"].clone())
            .collect::<Vec<_>>();
        (
            json!(names),
            list["meta"]["pagination"]["next_page"].clone(),
        )
    };
    let (by_name, _) = names(&[("name", "b")]).await;
    assert_eq!(by_name, json!(["b"]));
    let (by_label, _) = names(&[("label_selector", "team==y")]).await;
    assert_eq!(by_label, json!([]));
    let first = names(&[("label_selector", "team==x"), ("per_page", "2")]).await;
    assert_eq!(first, (json!(["a", "b"]), json!(2)));
    let second = names(&[("per_page", "2"), ("page", "2")]).await;
    assert_eq!(second, (json!(["c"]), json!(null)));
    let (status, _) = get(&fake, "/v1/servers", &[("per_page", "51")]).await;
    assert_eq!(status, 422);
    assert_no_violations(&fake).await;
}

#[tokio::test]
async fn requests_that_violate_the_description_are_refused_and_recorded() {
    let fake = project(&SteppedClock::default());
    let with = |field: &str, value: Value| {
        let mut request = create("a");
        let mut body = request.body.unwrap();
        body[field] = value;
        request.body = Some(body);
        request
    };
    for (request, wanted) in [
        (with("colour", json!("red")), 422),
        (with("networks", json!(["n"])), 422),
        (with("labels", json!({"a": "-"})), 422),
        (with("image", json!(null)), 422),
        (
            Request::new(Verb::GET, "/v1/servers", &[("labels", "x")], None),
            400,
        ),
        (Request::new(Verb::GET, "/v1/servers/a", &[], None), 400),
        (Request::new(Verb::GET, "/v1/datacenters", &[], None), 404),
    ] {
        let path = request.path.clone();
        assert_eq!(status_of(&fake, request).await, wanted, "{path}");
    }
    let (_, violations) = get(&fake, "/fake/violations", &[]).await;
    assert_eq!(violations.as_array().unwrap().len(), 7, "{violations}");
}

#[tokio::test]
async fn unknown_and_read_only_tokens_are_refused() {
    let fake = project(&SteppedClock::default());
    let code = async |request: Request| {
        let (status, body) = call(&fake, request).await;
        (status, body["error"]["code"].clone())
    };
    let list = || Request::new(Verb::GET, "/v1/servers", &[], None);
    let mut anonymous = list();
    anonymous.headers.clear();
    assert_eq!(code(anonymous).await, (401, json!("unauthorized")));
    let tokens = |tokens: Value| Request::new(Verb::PUT, "/fake/tokens", &[], Some(tokens));
    call(&fake, tokens(json!({"token": "read"}))).await;
    assert_eq!(code(list()).await, (200, json!(null)));
    assert_eq!(code(create("a")).await, (403, json!("token_readonly")));
    call(&fake, tokens(json!({"other": "readWrite"}))).await;
    assert_eq!(code(list()).await, (401, json!("unauthorized")));
}

#[tokio::test]
async fn the_rate_limit_is_in_every_answer_and_is_enforced() {
    let clock = SteppedClock::default();
    let settings = Settings {
        requests_per_hour: 2,
        ..Settings::default()
    };
    let script = Script {
        settings: Some(settings),
        ..Script::default()
    };
    let fake = Hetzner::new(script, None, Arc::new(clock.clone())).unwrap();
    let list = || Request::new(Verb::GET, "/v1/servers", &[], None);
    for (remaining, wanted) in [("1", 200), ("0", 200), ("0", 429)] {
        let answer = answer(&fake, list()).await;
        assert_eq!(answer.header("ratelimit-limit"), Some("2"));
        assert_eq!(answer.header("ratelimit-remaining"), Some(remaining));
        assert!(answer.header("x-correlation-id").is_some());
        let (status, _) = answer.into_parts();
        assert_eq!(status, wanted);
    }
    // With two requests an hour, one comes back every 30 minutes.
    clock.advance(Duration::from_mins(30));
    assert_eq!(status_of(&fake, list()).await, 200);
}
