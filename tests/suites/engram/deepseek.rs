//! DeepSeek-V4.1 checkpoints, in the forms that vLLM and SGLang load.

use std::path::Path;

use mneme_client::PullOptions;
use mneme_tests::files::Tensor;
use mneme_tests::{Dev, Fleet};
use serde_json::{Value, json};

use super::checkpoints::save;
use super::files::{bytes, halves, parameters};

/// The rows of the two layers, without padding.
const ROWS: [usize; 2] = [420, 508];

/// The configuration, with these settings changed.
fn config(changes: &Value) -> Value {
    let mut config = json!({
        "model_type": "deepseek_v41", "vocab_size": 1200, "engram_layer_ids": [2, 14],
        "engram_num_embeddings": ROWS, "engram_max_ngram_size": 3, "engram_vocab_size": 100,
        "engram_n_heads": 2, "engram_head_dim": 64, "engram_pad_token_id": 2,
        "engram_compressed_vocab_size": 1000,
    });
    for (name, value) in changes.as_object().expect("a map") {
        config[name.as_str()] = value.clone();
    }
    config
}

/// The codes and the scales of each layer, which is given by its prefix and its rows.
fn tensors(layers: [(&str, usize); 2], dtype: &str, width: usize) -> Vec<Tensor> {
    let mut tensors = Vec::new();
    for (prefix, rows) in layers {
        let name = |own: &str| format!("{prefix}.engram.embed.{own}");
        tensors.push(bytes(&name("weight"), dtype, rows, width, rows));
        tensors.push(bytes(&name("scale"), "F8_E8M0", rows, 2, rows + 1));
    }
    tensors
}

fn fp8() -> Vec<Tensor> {
    tensors([("layers.2", 420), ("layers.14", 508)], "F8_E4M3", 64)
}

/// Checks that each row of the table has its codes and then its scales.
fn check_rows(dev: &Fleet, name: &str, tensors: &[Tensor]) {
    let mut wanted: Vec<u8> = Vec::new();
    for (pair, rows) in tensors.chunks(2).zip(ROWS) {
        for row in 0..rows {
            for tensor in pair {
                let width = tensor.shape[1];
                wanted.extend_from_slice(&tensor.bytes[row * width..(row + 1) * width]);
            }
        }
    }
    let client = dev.client();
    let table = client.table(name).expect("the table");
    let keys = Vec::from_iter(0..928_u64);
    let mut found = vec![0_u8; wanted.len()];
    table
        .pull(&keys, &mut found, &PullOptions::default())
        .expect("its rows");
    assert!(found == wanted, "{name}");
}

#[test]
fn a_folder_needs_no_options() {
    let dev = Dev::start();
    let import = |name: &str, config: &Value, tensors: &[Tensor]| {
        // With these, the first layer's codes and scales lie in different files.
        let mut all = Vec::from_iter((0..6).map(|at| halves(&format!("dense.{at}"), 0, 3)));
        for own in tensors {
            let data = own.bytes.clone();
            all.push(Tensor::new(&own.name, &own.dtype, &own.shape, data));
        }
        let folder = save(&dev, config, &all);
        let report = dev.ok(&format!("engram import {name} {folder}"));
        check_rows(&dev, name, tensors);
        report["warnings"].to_string()
    };
    let numbers = |name: &str| dev.ok(&format!("table describe {name}"))["engram"].clone();

    let warnings = import("flat", &config(&json!({})), &fp8());
    assert!(!warnings.contains("engram_pad"), "{warnings}");
    assert!(!warnings.contains("not imported"), "{warnings}");
    let planes = "--plane weight:f8e4m3:64 --plane scale:u8:2";
    let given = parameters("2,14").join(" ");
    dev.ok(&format!("engram create created {given} {planes}"));
    assert_eq!(numbers("flat")["vocab"], 1000);
    assert_eq!(numbers("flat"), numbers("created"));
    import("created", &config(&json!({})), &fp8());

    // The top level overrides `text_config`, and the pad id has a default.
    let text = json!({
        "model_type": "deepseek_v41_text", "engram_n_heads": 8, "engram_pad_token_id": null,
    });
    let nested = json!({
        "model_type": "deepseek_v41", "engram_n_heads": 2, "text_config": config(&text),
    });
    let layers = [("model.layers.2", 420), ("model.layers.14", 508)];
    let mut prefixed = tensors(layers, "F8_E4M3", 64);
    prefixed[1].name = "model.layers.2.engram.embed.weight_scale".into();
    import("nested", &nested, &prefixed);
    assert_eq!(numbers("nested"), numbers("flat"));

    // The layers keep the order of the configuration, and lose their padding.
    let changes = json!({
        "engram_layer_ids": [14, 2], "engram_num_embeddings": [448, 512], "engram_pad_token_id": 7,
        "quantization_config": { "engram_embed_quant": "mxfp4" },
    });
    let packed = tensors([("layers.14", 448), ("layers.2", 512)], "U8", 32);
    let warnings = import("packed", &config(&changes), &packed);
    assert!(warnings.contains("engram_pad_token_id 7"), "{warnings}");
    assert_eq!(numbers("packed")["layers"][0]["layer"], 14);

    let folder = save(&dev, &config(&json!({})), &fp8());
    let export = format!("engram export flat {folder}/back --model {folder}");
    dev.refused(&export, &["config.json of a Qwen4 model"]);
    std::fs::remove_file(Path::new(&folder).join("config.json")).unwrap();
    dev.refused(&format!("engram import bare {folder}"), &["no config.json"]);
    dev.ok(&format!("engram import bare {folder} {given}"));
    check_rows(&dev, "bare", &fp8());
}

#[test]
fn a_folder_with_a_wrong_setting_is_refused_and_the_setting_is_named() {
    let dev = Dev::start();
    let refused = |changes: Value, tensors: &[Tensor], says: &str| {
        let folder = save(&dev, &config(&changes), tensors);
        dev.refused(&format!("engram import t {folder}"), &[says]);
    };
    let all = fp8();
    for setting in [
        "engram_layer_ids",
        "engram_num_embeddings",
        "engram_max_ngram_size",
        "engram_vocab_size",
        "engram_n_heads",
        "engram_head_dim",
        "engram_compressed_vocab_size",
    ] {
        for wrong in [Value::Null, json!(0), json!("x")] {
            let mut changes = json!({});
            changes[setting] = wrong;
            refused(changes, &all, &format!("config.json: {setting}"));
        }
    }
    for (changes, says) in [
        (json!({"engram_layer_ids": []}), "no n-gram rows"),
        (json!({"engram_layer_ids": [2, 2]}), "layer 2 appears twice"),
        (json!({"engram_layer_ids": [2, 15]}), "not for [2, 15]"),
        (json!({"engram_num_embeddings": [420]}), "need [420, 508]"),
        (json!({"engram_num_embeddings": [420, 509]}), "says 509"),
        (json!({"engram_vocab_size": 200}), "is [420, 508]"),
        (json!({"engram_head_dim": 48}), "not a multiple of 32"),
        (json!({"engram_head_dim": 32}), "mean 32 x f8e4m3"),
        (json!({"engram_pad_token_id": 1100}), "as --pad"),
        (json!({"model_type": "hy_v4_flash"}), "no config.json of"),
    ] {
        refused(changes, &all, says);
    }
    for (format, says) in [("mxfp4", "mean 34 x u8"), ("int8", "neither fp8")] {
        let changes = json!({ "quantization_config": { "engram_embed_quant": format } });
        refused(changes, &all, says);
    }
    refused(json!({}), &all[..2], "layers [2], not for [2, 14]");
    refused(json!({}), &all[..3], "has rows of 64 x f8e4m3, and");
    refused(json!({}), &[halves("head.weight", 0, 928)], "layers []");
    dev.mneme().assert_no_tables();

    let folder = save(&dev, &config(&json!({})), &all);
    dev.ok(&format!("engram import t {folder}"));
    let changes = json!({"engram_compressed_vocab_size": 999});
    refused(changes, &all, "'t' in its engram_compressed_vocab_size");
    let changes = json!({"engram_layer_ids": [14, 2]});
    refused(changes, &all, "'t' in its engram_layer_ids");
}
