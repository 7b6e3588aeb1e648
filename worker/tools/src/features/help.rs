//! Help text of `m2t features`, shown below the options.

pub const FEATURES: &str = r#"Examples:
  m2t features outputs/demo --data photographs/val --to val.safetensors
  m2t features outputs/demo --data photographs/val --to val.npy --side student
  m2t features facebook/dinov2-small --data photographs/val --to val.npy
  m2t features facebook/dinov2-small --data photographs/val --to patches.npy --patches

Load the file in Python:

    import json, safetensors, safetensors.torch
    table = safetensors.torch.load_file("val.safetensors")
    table["features"], table["labels"]              # float32 [N, d], int64 [N]
    with safetensors.safe_open("val.safetensors", "pt") as file:
        about = file.metadata()                     # side, step, state_digest, data_fingerprint and more
    classes, files = json.loads(about["classes"]), json.loads(about["files"])

    import numpy
    numpy.load("val.npy"), numpy.load("val.labels.npy")  # and val.classes.txt, val.files.txt, one name per line

Row i belongs to image i of the folder, sorted by class and path. Each image is seen as in `m2t knn`. `m2t train --distill`
takes the file as a teacher; write it with --all-images.

With --patches, the file has a row for each cell of each image's grid, row by row. In a .safetensors file, this tensor is called
`patches`. `grids`, or NAME.grids.npy, has the rows and columns of each image, int64 [N, 2]. A grid divides its upright image evenly."#;
