//! Qwen4 checkpoints as transformers saves them, and the rule that their tables record.

use std::ops::ControlFlow;
use std::path::Path;

use mneme_admin::{EngramImport, ImportError};
use mneme_client::CreateOptions;
use mneme_proto::schema::{Optimizer, TableSpec};
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::rows::Rows;
use mneme_tests::{Dev, Fleet};
use serde_json::{Map, Value, json};

use super::files::halves;

const PARAMETERS: &str = "--model qwen4-exp --vocab 256 --heads 2 --sizes 100,100 --pad 10";

fn module(layer: usize) -> String {
    format!("model.layers.{layer}.ple.ple_embedding")
}

/// Two layers of 420 and 508 rows, each padded to 16 shards of 32. As text, the names of both the
/// layers and the shards sort in a wrong order.
fn shards() -> Vec<Tensor> {
    let of_layer = |(layer, first): (usize, usize)| {
        (0..16).map(move |at| {
            let name = format!("{}.ngram_embedding.shard_{at}.weight", module(layer));
            halves(&name, first + 32 * at, first + 32 * (at + 1))
        })
    };
    [(2, 0), (10, 420)].into_iter().flat_map(of_layer).collect()
}

fn config() -> Value {
    json!({
        "model_type": "qwen4_exp_text", "vocab_size": 256, "eos_token_id": [10, 11],
        "ple_layer_ids": [3, 11], "heads_per_ngram": 2, "ngram_vocab_size_base": 100,
    })
}

/// Writes a checkpoint of several files, and returns its folder.
fn save(dev: &Fleet, config: &Value, tensors: &[Tensor]) -> String {
    let folder = dev.path("model");
    std::fs::create_dir_all(&folder).expect("writable");
    let mut files = Map::new();
    for (at, own) in tensors.chunks(7).enumerate() {
        let file = format!("model-{at}.safetensors");
        write_safetensors(&folder.join(&file), own);
        files.extend(own.iter().map(|tensor| (tensor.name.clone(), json!(file))));
    }
    let index = json!({ "weight_map": files }).to_string();
    std::fs::write(folder.join("model.safetensors.index.json"), index).expect("writable");
    std::fs::write(folder.join("config.json"), config.to_string()).expect("writable");
    folder.to_str().expect("UTF-8").to_owned()
}

fn check_rows(dev: &Fleet, name: &str) {
    let rows = Rows::open(&dev.client(), name).pull(&Vec::from_iter(0..928));
    let expected = Vec::from_iter((0..2 * 928_u16).map(|i| f32::from(i) / 2.0));
    assert_eq!(rows, expected, "{name}");
}

/// Whether the token after the end of a text has the rows of a first token.
fn begins_anew(dev: &Fleet, name: &str) -> bool {
    let ids = |text| {
        let found = dev
            .mneme()
            .json(&["engram", "lookup", name, "--tokens", text]);
        found["layers"][0]["row_ids"].clone()
    };
    let both = ids("5,10,9");
    let alone = ids("10,9");
    assert_ne!(both[1], alone[0], "the last token belongs to its text");
    both[2] == alone[1]
}

#[test]
fn shards_are_joined_without_their_padding() {
    let dev = Dev::start();
    let nested = json!({ "model_type": "qwen4_moe", "text_config": config() });
    let folder = save(&dev, &nested, &shards());
    let import = |name: &str, options: &str| {
        let report = dev.ok(&format!("engram import {name} {folder} {options}"));
        check_rows(&dev, name);
        report["state"].clone()
    };
    assert_eq!(import("served", ""), "sealed");
    assert_eq!(import("served", ""), "sealed");
    assert_eq!(import("trained", "--optimizer sgd --opt lr=1"), "mutable");
    let again = format!("engram import trained {folder} --optimizer sgd");
    dev.mneme().refused(1, &again, &["exists already"]);
    let sealed = dev.mneme().json(&["engram", "import", "trained", &folder]);
    assert_eq!(sealed["replaced_rows"], 928);

    std::fs::remove_file(Path::new(&folder).join("config.json")).unwrap();
    let parameters = format!("{PARAMETERS} --layers 3,11");
    import("found", &parameters);
    let names = format!(
        "{}.ngram_embedding,{}.ngram_embedding.weight",
        module(2),
        module(10)
    );
    import("named", &format!("{parameters} --tensor {names}"));
    let mut names = Vec::from_iter(shards().into_iter().map(|shard| shard.name));
    names[..16].sort();
    import(
        "listed",
        &format!("{parameters} --tensor {}", names.join(",")),
    );
}

#[test]
fn a_checkpoint_that_does_not_fit_changes_nothing() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let refused = |change: Value, tensors: &[Tensor], says: &str| {
        let mut config = config();
        config
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        mneme.refused(
            1,
            &["engram", "import", "t", &save(&dev, &config, tensors)],
            &[says],
        );
    };
    let all = shards();
    refused(json!({}), &all[1..], "shard 0 of tensor");
    refused(json!({}), &all[..31], "480 rows for layer 11");
    refused(json!({}), &all[..16], "rows of 1 layer, not of 2");
    refused(json!({}), &[halves("lm_head", 0, 928)], "rows of 0 layers");
    refused(json!({"model_type": "llama"}), &all, "no config.json of");
    refused(json!({"ple_layer_ids": []}), &all, "no n-gram rows");
    refused(json!({"eos_token_id": null}), &all, "eos_token_id");
    refused(json!({"ngram_size": 0}), &all, "ngram_size");
    refused(json!({"seed": "x"}), &all, "config.json: seed");
    refused(
        json!({"make_ngram_vocab_size_divisible_by": 64}),
        &all,
        "448 with padding",
    );
    let mut with_buffer = shards();
    with_buffer.push(Tensor {
        name: format!("{}.layer_multipliers", module(10)),
        dtype: "I64".into(),
        shape: vec![3],
        bytes: vec![1; 24],
    });
    refused(json!({}), &with_buffer, "layer_multipliers");
    let named = format!(
        "engram import t {} --tensor {}.ngram_embedding,{}.ngram_embedding",
        save(&dev, &config(), &with_buffer),
        module(2),
        module(10)
    );
    mneme.refused(1, &named, &["layer_multipliers"]);

    let import = EngramImport::new("t", save(&dev, &config(), &all));
    for optimizer in [None, Some(Optimizer::from_options("sgd", &[]).unwrap())] {
        let import = import.clone().optimizer(optimizer);
        let stopped = import.run_with(&dev.client(), &mut |_| ControlFlow::Break(()));
        assert!(matches!(stopped, Err(ImportError::Interrupted)));
    }
    mneme.assert_no_tables();

    import.run(&dev.client()).unwrap();
    refused(json!({"seed": 0}), &all, "from table 't' in its seed");
    refused(json!({"eos_token_id": 11}), &all, "in its eos_token_id");
}

#[test]
fn a_table_keeps_its_rule_and_hands_it_to_its_copies() {
    let mut dev = Dev::start();
    let folder = save(&dev, &config(), &shards());
    let mneme = dev.mneme();
    let run = |line: &str| mneme.json(line);
    let warns = |line: &str| run(line)["warnings"].to_string().contains("keeps its rule");
    assert!(!warns(&format!("engram import new {folder}")));
    let client = dev.client();
    let spec = TableSpec {
        name: "old".into(),
        ..client.table("new").unwrap().map().spec
    };
    let as_released = CreateOptions::default().to_load(true).pad_ends_text(false);
    client.create_table_with(spec, as_released).unwrap();
    assert!(warns(&format!("engram import old {folder}")));
    assert!(warns("table publish old --from new"));
    for name in ["new", "old"] {
        assert!(!warns(&format!("table publish {name}.copy --from {name}")));
        run(&format!("snapshot create {name} --to {folder}/{name}"));
        run(&format!(
            "snapshot restore {folder}/{name} --as {name}.restored"
        ));
    }
    assert!(warns(&format!(
        "snapshot restore {folder}/new --as old --replace"
    )));
    let row = "--dtype f32 --dim 2";
    let numbers = run(&format!(
        "engram create created {PARAMETERS} --layers 3 {row}"
    ));
    std::fs::write(format!("{folder}/numbers.json"), numbers.to_string()).unwrap();
    run(&format!(
        "engram create described --metadata {folder}/numbers.json {row}"
    ));
    let deepseek = PARAMETERS.replace("qwen4-exp", "deepseek");
    run(&format!(
        "engram create deepseek {deepseek} --layers 3 {row}"
    ));

    dev.stop_all();
    dev.start_all();
    for name in ["new", "new.copy", "new.restored", "created", "described"] {
        assert!(begins_anew(&dev, name), "{name}");
    }
    for name in ["old", "old.copy", "old.restored", "deepseek"] {
        assert!(!begins_anew(&dev, name), "{name}");
    }
}
