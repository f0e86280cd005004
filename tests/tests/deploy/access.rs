//! Which releases require the token, and which may be exposed without authentication.

use serde_json::{Value, json};

use crate::{
    chart::{RENDERED, Rendered, render},
    manifests::{list, pods, text},
    upgrades::upgrade,
};

/// Renders the configuration of a release of 0.1.4, which had no token.
const OPEN: &str = "token.enabled=false";
const UNSET: &str = "region=";

fn config(rendered: &Rendered) -> Value {
    let map = rendered.of("ConfigMap").next().unwrap();
    serde_saphyr::from_str(text(&map["data"]["holdfastd.yaml"])).unwrap()
}

fn has_token(rendered: &Rendered) -> bool {
    config(rendered)["auth"]["clients"]["release_token"]["admin"] == true
}

fn generates_token(rendered: &Rendered) -> bool {
    let pods = pods(rendered);
    pods.iter()
        .any(|pod| pod.container()["args"][0] == "create-token")
}

#[test]
#[ignore = "needs helm"]
fn new_release_generates_a_token() {
    for values in [
        UNSET,
        "token=null",
        "config.auth=null",
        "config.auth.clients.operator.token_sha256={a}",
        "tls.source=certManager",
    ] {
        // A first install that failed is repeated as an upgrade.
        for mode in ["--is-upgrade=false", "--is-upgrade"] {
            let rendered = Rendered::new("default", &["--set", values, mode]);
            assert!(has_token(&rendered), "{values}");
            assert!(generates_token(&rendered), "{values}");
        }
    }
    let own = Rendered::new("default", &["--set=token.existingSecret=own"]);
    assert!(has_token(&own));
    assert!(!generates_token(&own));
    assert_eq!(own.of("Role").count(), 0);
}

#[test]
#[ignore = "needs helm"]
fn token_is_a_hook_only_where_hooks_run() {
    let cluster = "--api-versions=v1/Secret";
    let image = "--set=image.repository=owner/holdfast";
    let pull_secret = "--set=extraObjects[0].kind=Secret,image.pullSecrets[0].name=a";
    for (arguments, is_hook) in [
        (&[image][..], false),
        (&[image, cluster], true),
        (&[image, cluster, "--set=checks.config=false"], false),
        (&[image, cluster, pull_secret], false),
    ] {
        let rendered = Rendered::new("default", arguments);
        let mut objects = Vec::from_iter(rendered.manifests.iter().map(|one| &one["metadata"]));
        objects.retain(|object| text(&object["name"]).starts_with("holdfast-create-token"));
        let hooks = objects
            .iter()
            .map(|object| object["annotations"]["helm.sh/hook"].is_string());
        assert_eq!(Vec::from_iter(hooks), [is_hook; 4], "{arguments:?}");
    }
}

#[test]
#[ignore = "needs helm"]
fn repeated_rendering_changes_nothing() {
    for rendered in RENDERED.iter() {
        let again = Rendered::new(&rendered.name, &[]);
        assert!(again.text == rendered.text, "{}", rendered.name);
        assert_eq!(rendered.of("Secret").count(), 0, "{}", rendered.name);
    }
}

#[test]
#[ignore = "needs helm"]
fn upgrade_keeps_what_the_release_has() {
    let with_tls = "tls.source=certManager";
    let only_tls = format!("{OPEN},{with_tls}");
    for (from, to, expected) in [
        (OPEN, UNSET, false),
        // With --reuse-values from 0.1.4.
        (OPEN, "token=null", false),
        (OPEN, "token.enabled=true", true),
        (OPEN, "token.existingSecret=own", true),
        (UNSET, UNSET, true),
        (UNSET, with_tls, true),
        (UNSET, OPEN, false),
        (&only_tls, with_tls, false),
        (&only_tls, UNSET, true),
    ] {
        let rendered = upgrade(from, to).unwrap();
        assert_eq!(has_token(&rendered), expected, "{from} to {to}");
    }
    let open = upgrade(OPEN, UNSET).unwrap();
    assert_eq!(config(&open)["security"]["insecure"], true);
    assert!(!open.text.contains("holdfast-token"));
}

#[test]
#[ignore = "needs helm"]
fn every_command_gets_one_token() {
    let tokens = |more: &str| {
        let jobs = "--set=backup.enabled=true,restore.spread=true";
        let rendered = Rendered::new("placement", &[jobs, "--set", more]);
        let mut pods = pods(&rendered);
        pods.retain(|pod| {
            pod.container()["command"][0] == "holdfast" || pod.owner["kind"] == "StatefulSet"
        });
        assert_eq!(pods.len(), 7, "nodes, 2 hooks, 2 for backups, load, test");
        Vec::from_iter(pods.iter().map(|pod| {
            let mut variables = list(&pod.container()["env"]).to_vec();
            variables.retain(|variable| text(&variable["name"]).starts_with("HOLDFAST_TOKEN"));
            assert_eq!(variables.len(), 1, "{}", pod.name());
            variables.remove(0)
        }))
    };
    for token in tokens(UNSET) {
        assert!(token.to_string().contains("holdfast-token"), "{token}");
    }
    for token in tokens("extraEnv[0].name=HOLDFAST_TOKEN,extraEnv[0].value=own") {
        assert_eq!(token, json!({"name": "HOLDFAST_TOKEN", "value": "own"}));
    }
}

#[test]
#[ignore = "needs helm"]
fn open_release_is_not_exposed() {
    for (exposure, section) in [
        ("service.type=LoadBalancer", "service"),
        ("service.type=NodePort", "service"),
        ("ingress.enabled=true,ingress.hosts[0].host=a", "ingress"),
    ] {
        let allow = format!("{section}.allowUnauthenticated=true");
        let open = format!("{OPEN},{exposure}");
        for refused in [
            render(&["--set", &open]).err(),
            upgrade(OPEN, exposure).err(),
            upgrade(exposure, &open).err(),
        ] {
            assert!(refused.expect(exposure).contains(&allow), "{exposure}");
        }
        for access in [
            &allow,
            "token.enabled=true",
            "tls.source=certManager",
            "config.auth.clients.web.token_sha256={a}",
            "extraEnv[0].name=HOLDFAST__AUTH,extraEnv[0].value=x",
        ] {
            render(&["--set", &open, "--set", access]).expect(access);
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn release_that_is_already_exposed_still_upgrades() {
    let installed = format!("{OPEN},service.type=NodePort,service.allowUnauthenticated=true");
    let upgraded = upgrade(&installed, "service.type=NodePort").unwrap();
    assert!(!has_token(&upgraded));
    let wider = upgrade(&installed, "service.type=LoadBalancer");
    assert!(wider.err().unwrap().contains("would let anyone"));
}
