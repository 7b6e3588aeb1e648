# The changelog's upgrade step for a recipe that release 0.16 or an earlier one printed.
/^\(omit_frozen_state\|listing\|decoding\|crop_window\|fixed_windows\) = /d
/^\(stratified\|evaluation_rules\|narrow_gpu_sums\|weights_pixels\|more_loader_threads\) = /d
/^\(replica_check\|verify_tolerance\|verify_strictly\) = /d
