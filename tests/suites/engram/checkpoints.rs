//! Qwen4 checkpoints as transformers saves them, and the rule that their tables record.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use mneme_admin::{AdminError, EngramExport, EngramImport, ExportError};
use mneme_client::CreateOptions;
use mneme_proto::schema::{Optimizer, TableSpec};
use mneme_tests::files::{Tensor, files_below, read_safetensors, write_safetensors};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Dev, Fleet, wait_until};
use serde_json::{Map, Value, json};

use super::files::{bytes, halves};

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
pub(super) fn save(dev: &Fleet, config: &Value, tensors: &[Tensor]) -> String {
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
        assert!(matches!(stopped, Err(AdminError::Interrupted)));
    }
    mneme.assert_no_tables();

    import.run(&dev.client()).unwrap();
    refused(json!({"seed": 0}), &all, "from table 't' in its seed");
    refused(json!({"eos_token_id": 11}), &all, "in its eos_token_id");
}

#[test]
fn the_end_of_text_rule_survives_imports_copies_and_restarts() {
    let mut dev = Dev::start();
    let folder = save(&dev, &config(), &shards());
    let mneme = dev.mneme();
    let run = |line: &str| mneme.json(line);
    let warns = |line: &str| {
        run(line)["warnings"]
            .to_string()
            .contains("they need a new table")
    };
    assert!(!warns(&format!("engram import new {folder}")));
    let client = dev.client();
    let spec = TableSpec {
        name: "old".into(),
        ..client.table("new").unwrap().map().spec
    };
    let as_released = CreateOptions::default().to_load(true).pad_ends_text(false);
    client.create_table_with(spec, as_released).unwrap();
    for line in [
        &format!("engram import old {folder}"),
        "table publish old --from new",
    ] {
        mneme.refused(1, line, &["they need a new table"]);
        assert!(warns(&format!("{line} --force")));
    }
    for name in ["new", "old"] {
        assert!(!warns(&format!("table publish {name}.copy --from {name}")));
        run(&format!("snapshot create {name} --to {folder}/{name}"));
        run(&format!(
            "snapshot restore {folder}/{name} --as {name}.restored"
        ));
    }
    assert!(warns(&format!(
        "snapshot restore {folder}/new --as old --replace --force"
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

/// The same layers in NVFP4, with zeros as padding, and a tensor that mneme does not know.
fn nvfp4() -> Vec<Tensor> {
    let mut tensors = vec![halves("lm_head.weight", 0, 5)];
    for (layer, rows) in [(2, 420_usize), (10, 508)] {
        let name = |own: &str| format!("{}.ngram_embedding.{own}", module(layer));
        tensors.push(Tensor::f32(&name("weight_scale_2"), &[], [0.5]));
        tensors.push(halves(&name("bias"), 0, 3));
        for at in 0..16 {
            for (own, dtype, width) in [("weight", "U8", 16), ("weight_scale", "F8_E4M3", 2)] {
                let mut shard = bytes(
                    &name(&format!("shard_{at}.{own}")),
                    dtype,
                    32,
                    width,
                    layer + at,
                );
                shard.bytes[rows.saturating_sub(32 * at).min(32) * width..].fill(0);
                tensors.push(shard);
            }
        }
    }
    tensors
}

fn by_name(
    tensors: impl IntoIterator<Item = Tensor>,
) -> BTreeMap<String, (String, Vec<usize>, Vec<u8>)> {
    let entry = |own: Tensor| (own.name, (own.dtype, own.shape, own.bytes));
    tensors.into_iter().map(entry).collect()
}

#[test]
fn nvfp4_rows_keep_their_scales_and_are_exported_as_they_came() {
    let dev = Dev::start();
    let mut config = config();
    (config["split_ngram_parts"], config["ple_embed_dim"]) = (16.into(), 128.into());
    config["model_type"] = "qwen4".into();
    let folder = save(&dev, &config, &nvfp4());
    let warnings = dev.ok(&format!("engram import t {folder}"))["warnings"].clone();
    assert_eq!(warnings.as_array().unwrap().len(), 5, "{warnings}");
    for said in [
        "NaN or infinity",
        "weight_scale_2' is a global scale",
        "needs another table",
        "bias' is not imported",
    ] {
        assert!(warnings.to_string().contains(said), "{warnings}");
    }
    let codes = [2, 10]
        .map(|layer| format!("{}.ngram_embedding", module(layer)))
        .join(",");
    let report = dev.ok(&format!("engram import codes {folder} --tensor {codes}"));
    assert!(
        report["warnings"]
            .to_string()
            .contains("weight_scale' is not imported")
    );

    let back = dev.path("back");
    let export = |table| format!("engram export {table} {} --model {folder}", back.display());
    dev.refused(&export("codes"), &["NVFP4 and not 16 x u8"]);
    dev.refused(&format!("engram export t {}", back.display()), &["--model"]);
    dev.refused(
        &format!("engram export t {folder}"),
        &["has n-gram rows already"],
    );
    assert!(!back.exists());
    assert_eq!(dev.ok(&export("t"))["bytes"], 928 * 18);
    let files = files_below(&back)
        .into_iter()
        .filter(|file| file.extension().unwrap() != "json");
    assert_eq!(
        by_name(files.flat_map(|file| read_safetensors(&file))),
        by_name(nvfp4())
    );
    dev.refused(&export("t"), &["new or empty folder"]);
    dev.ok(&format!("engram import t {}", back.display()));

    let mut lacking = nvfp4();
    lacking.pop();
    dev.refused(
        &format!("engram import t {}", save(&dev, &config, &lacking)),
        &["weight_scale' has 15 shards"],
    );
}

#[test]
fn rows_that_the_model_would_not_read_are_not_imported_silently() {
    let dev = Dev::start();
    let warns = |line: String, says: &str| {
        let warnings = dev.ok(&line)["warnings"].to_string();
        assert!(warnings.contains(says), "{line}: {warnings}");
    };
    let mut config = config();
    let mut codes = nvfp4();
    codes.retain(|tensor| !tensor.name.contains("scale"));
    let folder = save(&dev, &config, &codes);
    let import = |name: &str| format!("engram import {name} {folder}");
    dev.refused(&import("codes"), &["without their weight_scale"]);

    config["ple_embed_dim"] = 64.into();
    save(&dev, &config, &nvfp4());
    warns(import("wide"), "ple_embed_dim, which is 64 and not 128");
    warns(import("bytes --one-plane"), "NVFP4 and not 18 x u8");

    write_safetensors(&Path::new(&folder).join("model.safetensors"), &shards());
    dev.refused(&import("stale"), &["two checkpoints"]);
    dev.ok(&(import("stale") + "/model.safetensors.index.json"));
    let plain = format!("import head {folder} --create --tensor lm_head.weight");
    dev.refused(&plain, &["two checkpoints", "name one of those files"]);
    let export = format!("engram export stale {folder}/back --model {folder}");
    dev.refused(&export, &["two checkpoints"]);
}

/// I-8.
#[test]
fn an_export_completes_the_dense_weights_with_one_version_or_changes_nothing() {
    let dev = Dev::start();
    let import = format!("engram import t {}", save(&dev, &config(), &shards()));
    dev.ok(&import);
    let dense = dev.path("dense");
    std::fs::create_dir(&dense).unwrap();
    let weights =
        [2, 10].map(|layer| halves(&format!("model.layers.{layer}.ple.key.weight"), 0, 2));
    write_safetensors(&dense.join("model.safetensors"), &weights);
    let export = format!("engram export t {}", dense.display());
    let configure = |setting: &str, value: u32| {
        let mut config = config();
        config[setting] = value.into();
        std::fs::write(dense.join("config.json"), config.to_string()).unwrap();
    };
    for setting in ["seed", "ple_embed_dim", "split_ngram_parts"] {
        configure(setting, 0);
        dev.refused(&export, &[setting]);
    }

    // Rows of 32 KiB take several pulls.
    let wide = dev.path("wide.safetensors");
    write_safetensors(
        &wide,
        &[Tensor::new(
            "weight",
            "F32",
            &[928, 8192],
            vec![0; 928 << 15],
        )],
    );
    let publish = format!(
        "engram import wide {} {PARAMETERS} --layers 3,11",
        wide.display()
    );
    dev.ok(&publish);
    configure("split_ngram_parts", 7);
    let client = dev.client();
    let table = client.table("wide").unwrap();
    let overtaken = EngramExport::new(&dense).run_with(&table, &mut |_| {
        dev.refused(&export, &["another export"]);
        dev.ok(&publish);
        wait_until(SOON, "the new version", || table.map().generation.0 > 1);
    });
    assert!(
        matches!(overtaken, Err(ExportError::Changed(_))),
        "{overtaken:?}"
    );
    let index = dense.join("model.safetensors.index.json");
    std::fs::create_dir(&index).unwrap();
    dev.refused(&export, &["index.json"]);
    std::fs::remove_dir(&index).unwrap();
    assert_eq!(files_below(&dense).len(), 2);
    let linked = dev.path("linked");
    std::fs::create_dir(&linked).unwrap();
    for file in ["config.json", "model.safetensors"] {
        std::os::unix::fs::symlink(dense.join(file), linked.join(file)).unwrap();
    }
    dev.refused(
        &format!("engram export t {}", linked.display()),
        &["a link"],
    );

    dev.ok(&export);
    assert!(
        !dense.join("model.safetensors").exists(),
        "it would hide the index"
    );
    dev.refused(&export, &["has n-gram rows already"]);
    dev.ok(&format!("engram import again {}", dense.display()));
    check_rows(&dev, "again");
}

#[test]
fn a_table_lies_on_the_nodes_that_were_asked_for() {
    let mut fleet = Fleet::start(&[128; 3]);
    let folder = save(&fleet, &config(), &shards());
    let import = format!("engram import t {folder}");
    fleet.refused(&format!("{import} --nodes 0"), &["nodes", "at least 1"]);
    fleet.refused(&format!("{import} --nodes 4"), &["at most 3"]);
    let large = "table create large --kind dense --rows 50000 --dtype u8 --dim 1000 --nodes";
    fleet.refused(&format!("{large} 1"), &["ask for 2"]);
    assert_eq!(fleet.ok(&format!("{large} 3 --dry-run"))["nodes"], 3);
    fleet.ok(&format!(
        "{import} --create --shards 4 --replicas 2 --nodes 1"
    ));
    fleet.ok(&format!("{import} --nodes 1"));
    fleet.refused(
        &format!("{import} --nodes 2"),
        &["not created with --nodes 2"],
    );
    fleet.ok("table publish copy --from t");
    fleet.ok(&format!("snapshot create t --to {folder}/t"));
    fleet.ok(&format!(
        "snapshot restore {folder}/t --as restored --nodes 1"
    ));
    let check = |fleet: &Fleet| {
        for name in ["t", "copy", "restored"] {
            assert_eq!(
                fleet.client().table(name).unwrap().map().nodes.len(),
                2,
                "{name}"
            );
            assert_eq!(
                fleet.ok(&format!("table describe {name}"))["nodes_per_copy"],
                1
            );
            check_rows(fleet, name);
        }
    };
    check(&fleet);
    fleet.restart_all();
    check(&fleet);
    fleet.lose_catalogue();
    wait_until(SOON, "three nodes that wait", || {
        fleet.ok("status")["awaiting_rebuild"].get(2).is_some()
    });
    fleet.ok("catalogue rebuild");
    check(&fleet);
}
