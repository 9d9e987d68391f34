//! Tests an AutoScaler's forecast in the running operator: it adds replicas ahead of the load, says why, and survives a restart.

use crawl_api::autoscale::forecast::ScalingForecast;
use jiff::SignedDuration;
use kube::api::{Patch, PatchParams};
use runtime_kit::{Clock, SystemClock};
use scaling::Measurement;
use scaling::forecast::Forecaster;
use serde_json::json;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use crate::support::cluster;

const MINUTES_PER_DAY: i64 = 24 * 60;
const FORECAST: ScalingForecast = ScalingForecast {
    look_ahead_seconds: 1800,
    error_margin: 0.0,
};

/// What an operator would have learned in three days with a load of 300, and of 850 in the hour that begins in 20 minutes.
fn learn() -> Forecaster {
    let now = SystemClock::new().now();
    let mut forecaster = Forecaster::default();
    for minute in -3 * MINUTES_PER_DAY..0 {
        let is_peak = (20..80).contains(&minute.rem_euclid(MINUTES_PER_DAY));
        let load = Measurement::Total(if is_peak { 850.0 } else { 300.0 });
        let time = now + SignedDuration::from_mins(minute);
        forecaster.observe(&FORECAST.into(), load.reading(), time);
    }
    forecaster
}

/// Waits until the forecast in the AutoScaler's status has this state, and returns its message.
async fn wait_for_forecast(environment: &Environment, state: &str) -> String {
    let message = environment.wait_for_status("shop", state, |status| {
        let metric = status.last_decision.as_ref()?.metrics.first()?;
        let forecast = metric.forecast.clone()?;
        (forecast.state == state).then_some(forecast.message)
    });
    message.await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_added_before_the_daily_peak_also_after_a_restart() {
    let environment = Environment::new(
        cluster().await,
        "scale-forecast",
        3,
        QueryAnswer::number(300.0),
    )
    .await;
    let behavior = json!({
        "scaleUpMaxStep": 20,
        "scaleDownMaxStep": 20,
        "scaleDownStabilizationSeconds": 0,
        "scaleDownMinIntervalSeconds": 0,
    });
    let spec = json!({"forecast": FORECAST, "behavior": behavior});
    environment.create_scaler("shop", spec).await;
    // The key has the metric's name, its type and its profile.
    let learned = json!({"requests/Prometheus/scale-forecast": learn()}).to_string();
    let patch = Patch::Merge(json!({"status": {"forecastHistory": learned}}));
    let scalers = environment.scalers();
    let params = PatchParams::default();
    scalers.patch_status("shop", &params, &patch).await.unwrap();

    let operator = environment.operator().await;
    // The peak of 850 begins within the look-ahead of 30 minutes, and needs 9 replicas of 100 each.
    environment.wait_for_replicas(9).await;
    let message = wait_for_forecast(&environment, "On").await;
    assert!(
        message.contains("in 1800 s, mostly from the same time on earlier days"),
        "{message}"
    );
    environment.prometheus.set(QueryAnswer::Empty);
    wait_for_forecast(&environment, "NoValue").await;
    // The operator saves what it has learned in the status, and the next operator continues with
    // it.
    assert!(operator.process.terminate().await.unwrap().success());
    let status = scalers.get("shop").await.unwrap().status.unwrap();
    assert!(
        status
            .forecast_history
            .is_some_and(|saved| saved != learned)
    );

    environment.prometheus.set(QueryAnswer::number(300.0));
    let _operator = environment.operator().await;
    wait_for_forecast(&environment, "On").await;
    let status = scalers.get("shop").await.unwrap().status.unwrap();
    assert_eq!(status.recommended_replicas, Some(3));
    assert_eq!(status.desired_replicas, Some(9));
    let stage = &status.last_decision.unwrap().stages[1];
    assert_eq!(stage.reason.as_deref(), Some("Forecast"));

    environment
        .change_spec("shop", json!({"forecast": null}))
        .await;
    environment.wait_for_replicas(3).await;
    let is_gone = environment.wait_for_status("shop", "no history", |status| {
        status.forecast_history.is_none().then_some(())
    });
    is_gone.await;
}
