//! Help text of `m2t import`, shown below the options.

pub const IMPORT: &str = r#"Examples:
  m2t import timm/resnet18.a1_in1k --to outputs/timm            from the Hugging Face hub
  m2t import microsoft/resnet-50@main --to outputs/hub          at a branch, tag or commit
  m2t import saved_model/ --to outputs/saved                    a folder of save_pretrained
  m2t import last_epoch_ckpt.pth.tar --to outputs/published     the published implementation's
  m2t import resnet50-11ad3fa6.pth --to outputs/supervised      torchvision's
  m2t import lightly.ckpt --to outputs/lightly                  finds the prefix backbone.
  m2t import moco.pth --to outputs/moco --prefix module.encoder_q.
  m2t import detector.pth --to outputs/bgr --input caffe        weights for BGR from 0 to 255
  m2t import outputs/old --to outputs/new                       the teacher's encoder of a run
  m2t import state.safetensors --to outputs/moved               m2t export --what all

Use the result like any other run:

  m2t knn outputs/published --data DIR
  m2t export outputs/published --to encoder.safetensors

To continue training, import with the recipe and the data. An encoder gets the same keys as with m2t train --init:

  m2t import resnet18.pth --to outputs/on --data DIR/train -f my.toml
  m2t train -o outputs/on --data DIR/train

Sources:
- A .pth or safetensors file, recognised by its content.
- A folder with model.safetensors or pytorch_model.bin. Its config.json must describe a ResNet, MobileNetV3, ConvNeXt or ViT. The recipe gets the mean and
  standard deviation of config.json or preprocessor_config.json.
- The output folder of a run, or one of its checkpoints: the teacher's encoder of the newest checkpoint.
- hf://owner/name, with an optional @revision: a model on the Hugging Face hub. timm/, facebook/, google/ and microsoft/ need no hf://. Cache and token are
  those of Python's huggingface_hub (HF_HOME, HF_HUB_CACHE, HF_TOKEN, HF_ENDPOINT, HF_HUB_OFFLINE).

--key, --prefix, --input, --allow-missing and --allow-extra can also be written behind the source, and --init takes them in that form:
dino.pth#key=student#input=0..1#allow-extra. #random says that the weights are not pretrained.

Supported contents:
- Encoders with the names of torchvision, timm or transformers, or with numbers, as torch.nn.Sequential saves them. Student and teacher get the
  same weights, the heads are initialised from the recipe's seed, and the momentum is zero. The classifier is left out.
- Checkpoints of the published implementation (arXiv 2101.07525), a dict of start_epoch, model and optimizer. Both networks are imported with
  heads and statistics, from names that begin with module.student_encoder. and module.teacher_encoder., also without module. The names are
  those of the published source; no such checkpoint has been published to test with. The optimizer is left out. The published implementation
  updates the teacher at the start of the next step, so the imported teacher is one update behind.
- Whole states exported by m2t, with their recipe, step and size of the data set.

The import finds the key and the prefix of the encoder itself, and says which it took. Of several keys it prefers model and state_dict.
With --encoder-only it takes the teacher of DINO, and the online network of BYOL and MoCo. Otherwise it lists the options that select each
encoder. No option allows a source with at most half of the encoder's convolutions.

float16, bfloat16 and float64 are converted to the recipe's type. A tensor that is missing or unknown is an error that names it with its shape,
unless --allow-missing or --allow-extra is given. Both formats of .pth files are supported, from before and since PyTorch 1.6. No code in a
file is executed: of objects that are not tensors, texts or numbers, only the name is read."#;
