//! Starting, readiness and reloading.

use super::*;

/// Runs the reload task until it has seen the current files. The clock must be paused.
async fn reload(rls: &Rls) {
    let unseen = Err(ConfigError::of_path("".as_ref(), ""));
    tokio::select! {
        () = rls.watch_files(unseen) => {}
        () = tokio::time::sleep(caps::RELOAD_INTERVAL * 3) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn counter_survives_a_reload_and_bad_files_change_nothing() {
    let service = Service::new("").await;
    let directory = service.root.path().join("config");
    service.expect(&[("x3 ten=a", "OK 7")]).await;

    let raised = "domain: d\ndescriptors: [{key: ten, value: a, rate_limit: {unit: day, requests_per_unit: 20}}]";
    fs::write(directory.join("d.yaml"), raised).unwrap();
    reload(&service.rls).await;
    service.expect(&[("ten=a one=a", "OK 16 -")]).await;

    fs::write(directory.join("d.yaml"), RULES).unwrap();
    fs::write(directory.join("bad.yaml"), "domian: x").unwrap();
    reload(&service.rls).await;
    service.expect(&[("ten=a", "OK 15")]).await;

    fs::remove_dir_all(&directory).unwrap();
    reload(&service.rls).await;
    service.expect(&[("ten=a", "OK 14")]).await;

    fs::create_dir(&directory).unwrap();
    reload(&service.rls).await;
    service.expect(&[("ten=a", "OK 13")]).await;

    let mut metrics = String::new();
    service.rls.write_metrics(&mut metrics);
    assert!(metrics.contains("config_load_success 2\n") && metrics.contains("config_load_error 3\n"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn bad_files_refuse_the_start_unless_it_is_forced() {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let (client, (root, mut settings)) = (cluster.connect().await.unwrap(), directory("domain: ''"));
    let error = Rls::new(settings.clone(), client.clone()).unwrap_err().to_string();
    assert!(error.ends_with("d.yaml:1: domain is missing or empty"), "{error}");

    settings.force_start_without_initial_config = true;
    let service = Service { rls: Rls::new(settings.clone(), client).unwrap(), cluster, root };
    assert_eq!(service.call(request("ten=a")).await.unwrap_err().message(), "no rate limit configuration loaded");
    assert!(!service.rls.is_ready());

    fs::write(settings.directory().join("d.yaml"), RULES).unwrap();
    reload(&service.rls).await;
    service.rls.survey();
    assert!(service.rls.is_ready());
    service.expect(&[("ten=a", "OK 9")]).await;
}

#[tokio::test(start_paused = true)]
async fn readiness_waits_for_the_policies_only_if_there_are_rules() {
    let cluster = FakeCluster::from_toml(BUCKET).unwrap();
    let (client, (_root, settings)) = (cluster.connect().await.unwrap(), directory(RULES));
    let rls = Rls::new(settings, client.clone()).unwrap();
    assert!(!rls.is_ready());
    assert!(Rls::new(Settings::default(), client).unwrap().is_ready());

    cluster.apply_toml(POLICIES).unwrap();
    tokio::time::sleep(caps::POLICY_INTERVAL).await;
    rls.survey();
    assert!(rls.is_ready());
}

#[tokio::test(start_paused = true)]
async fn later_rules_fail_the_health_check_while_they_lack_their_policies() {
    const NAMED: &str = "domain: d\ndescriptors:\n  - {key: typo, rate_limit: {policy: unknown, past_use: false}}\n";
    let cluster = FakeCluster::from_toml(BUCKET).unwrap();
    let (root, mut settings) = directory("");
    settings.force_start_without_initial_config = true;
    let rls = Rls::new(settings, cluster.connect().await.unwrap()).unwrap();
    let readiness = async |rules: &str| {
        fs::write(root.path().join("config/d.yaml"), rules).unwrap();
        reload(&rls).await;
        rls.survey();
        let at_first = rls.is_ready();
        tokio::time::sleep(crate::caps::MISSING_POLICY_GRACE).await;
        rls.survey();
        [at_first, rls.is_ready()]
    };
    assert_eq!(readiness(RULES).await, [true, false]);
    cluster.apply_toml(POLICIES).unwrap();
    assert_eq!(readiness(RULES).await, [true, true]);
    assert_eq!(readiness(NAMED).await, [true, false]);
    assert_eq!(
        readiness(&format!("{NAMED}  - {{key: b, rate_limit: {{policy: bucket, past_use: false}}}}")).await,
        [true, true]
    );
}

#[tokio::test]
async fn missing_or_empty_directory_refuses_the_start() {
    let client = FakeCluster::from_toml(POLICIES).unwrap().connect().await.unwrap();
    let (root, mut settings) = directory(RULES);
    let mut refusal = |runtime_root: &str| {
        settings.runtime_root = root.path().join(runtime_root);
        Rls::new(settings.clone(), client.clone()).unwrap_err().to_string()
    };
    let too_deep = refusal("config");
    assert!(too_deep.contains(&format!("did you mean RUNTIME_ROOT={}?", root.path().display())), "{too_deep}");

    fs::rename(root.path().join("config"), root.path().join("rules")).unwrap();
    assert!(refusal("rules").contains("did you mean RUNTIME_APPDIRECTORY=.?"));
    let plain = refusal("");
    assert!(!plain.contains("did you mean") && plain.contains("does not exist; correct RUNTIME_ROOT"), "{plain}");
    fs::create_dir(root.path().join("config")).unwrap();
    assert!(refusal("").ends_with("the directory has no configuration files"));
}

#[tokio::test(start_paused = true)]
async fn key_from_on_an_open_listener_is_refused_at_the_start_and_on_reload() {
    let service = Service::with("", |settings| settings.open_listener = Some("it is open")).await;
    let rules = "domain: d\ndescriptors: [{key: k, rate_limit: {policy: bucket, key_from: k, past_use: false}}]";
    fs::write(service.root.path().join("config/d.yaml"), rules).unwrap();
    reload(&service.rls).await;
    service.expect(&[("k=a ten=a", "OK - 9")]).await;
    let error = Rls::new(service.rls.0.settings.clone(), service.rls.0.client.clone()).unwrap_err().to_string();
    assert!(
        error.ends_with("d.yaml:2: key_from lets any caller use up a customer's own quota, and it is open"),
        "{error}"
    );
}
