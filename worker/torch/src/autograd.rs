//! Gradients: where those of weights accumulate, when they are complete, and how to change one on its way.

use std::ffi::c_void;
use std::mem::ManuallyDrop;

use parking_lot::Mutex;
use tch::Tensor;
use torch_sys::C_tensor;

use crate::TorchError;
use crate::shim::{checked, m2t_accumulate, m2t_gradients, m2t_intercept, m2t_use_again};

type Callback = Box<dyn Fn() + Send + Sync>;
type Change<const N: usize> = Mutex<Option<Box<dyn FnOnce([Tensor; N]) -> Option<Tensor> + Send>>>;

/// Returns aliases of `weights` whose gradients every backward pass adds to `buffers`, which must begin as zeros, all in one operation. The
/// thread of the pass then calls `ready`. A panic in `ready` aborts the process, as in every `extern "C"` function.
///
/// # Errors
/// If a buffer has another shape than its weight. It may be a view, and of a wider kind.
pub fn accumulate(
    weights: &[Tensor],
    buffers: &[Tensor],
    ready: impl Fn() + Send + Sync + 'static,
) -> Result<Vec<Tensor>, TorchError> {
    assert_eq!(weights.len(), buffers.len(), "each weight has a buffer");

    let mut aliases: Vec<Tensor> = weights.iter().map(Tensor::shallow_clone).collect();
    let weights: Vec<_> = aliases.iter_mut().map(Tensor::as_mut_ptr).collect();
    let buffers: Vec<_> = buffers.iter().map(Tensor::as_ptr).collect();
    let callback: Box<Callback> = Box::new(Box::new(ready));
    let context = Box::into_raw(callback).cast::<c_void>();

    // SAFETY: both lists hold equally many live tensors. The shim owns `context` from now on, even if it fails, and
    // passes it to `drop_boxed` after its last use. The callback is `Send` and `Sync`, so any thread may call it.
    checked(unsafe {
        m2t_accumulate(
            weights.as_ptr(),
            buffers.as_ptr(),
            weights.len(),
            call_callback,
            drop_boxed::<Callback>,
            context,
        )
    })?;
    Ok(aliases)
}

/// Returns aliases of the results of [`accumulate`] for a second forward pass before the same backward pass. On a GPU their gradients are added
/// to the buffers in one more operation, where autograd would launch a sum for each weight. Other tensors come back as they are.
#[must_use]
pub fn use_again(weights: &[Tensor]) -> Vec<Tensor> {
    let mut aliases: Vec<Tensor> = weights.iter().map(Tensor::shallow_clone).collect();
    let places: Vec<_> = aliases.iter_mut().map(Tensor::as_mut_ptr).collect();

    // SAFETY: the list holds that many live tensors, which nobody else uses.
    checked(unsafe { m2t_use_again(places.as_ptr(), places.len()) }).expect("an alias takes no memory");
    aliases
}

/// Returns aliases of `tensors` for one backward pass. Its thread calls `change` with the gradients of all aliases, and a result
/// replaces that of the first. A panic in `change` aborts the process.
pub fn intercept<const N: usize>(
    mut tensors: [Tensor; N],
    change: impl FnOnce([Tensor; N]) -> Option<Tensor> + Send + 'static,
) -> [Tensor; N] {
    let places = tensors.each_mut().map(Tensor::as_mut_ptr);
    let change: Box<Change<N>> = Box::new(Mutex::new(Some(Box::new(change))));
    let context = Box::into_raw(change).cast::<c_void>();

    // SAFETY: the list holds N live tensors, which are owned. The shim owns `context` from now on, and passes it to `drop_boxed` after
    // its last use. The closure is `Send` and behind a lock, so any thread may call it.
    checked(unsafe {
        m2t_intercept(
            places.as_ptr(),
            N,
            call_change::<N>,
            drop_boxed::<Change<N>>,
            context,
        )
    })
    .expect("an alias takes no memory");
    tensors
}

/// Returns the gradients of `leaves`, given outputs with their gradients. tch has this only for single numbers.
pub(crate) fn gradients(outputs: &[[&Tensor; 2]], leaves: &[&Tensor]) -> Result<Vec<Tensor>, TorchError> {
    let mut found: Vec<Tensor> = leaves.iter().map(|_| Tensor::new()).collect();
    let places: Vec<_> = found.iter_mut().map(Tensor::as_mut_ptr).collect();
    let leaves: Vec<_> = leaves.iter().map(|leaf| leaf.as_ptr()).collect();
    let [y, dy] = [0, 1].map(|i| Vec::from_iter(outputs.iter().map(|pair| pair[i].as_ptr())));

    // SAFETY: each pair of lists holds equally many live tensors, and the shim replaces only those that nobody else uses.
    checked(unsafe {
        m2t_gradients(
            y.as_ptr(),
            dy.as_ptr(),
            y.len(),
            leaves.as_ptr(),
            leaves.len(),
            places.as_ptr(),
        )
    })?;
    Ok(found)
}

extern "C" fn call_callback(context: *mut c_void) {
    // SAFETY: `context` is the `Box<Callback>` of `accumulate`. The shim calls `drop_boxed` last.
    let callback = unsafe { &*context.cast::<Callback>() };
    callback();
}

/// Returns null, or a tensor that the shim then owns.
extern "C" fn call_change<const N: usize>(
    context: *mut c_void,
    gradients: *const *mut C_tensor,
) -> *mut C_tensor {
    // SAFETY: `context` is the `Box<Change<N>>` of `intercept`, and the shim passes a live gradient for each of the N aliases.
    let change = unsafe { &*context.cast::<Change<N>>() }.lock().take();
    // SAFETY: as above. Each clone counts its own reference.
    let gradients = std::array::from_fn(|i| unsafe { Tensor::clone_from_ptr(*gradients.add(i)) });

    let changed = change.and_then(|change| change(gradients));
    changed.map_or(std::ptr::null_mut(), |tensor| {
        ManuallyDrop::new(tensor).as_mut_ptr()
    })
}

extern "C" fn drop_boxed<T>(context: *mut c_void) {
    // SAFETY: `context` comes from `Box::into_raw`. The shim calls this function once, after every other use.
    drop(unsafe { Box::from_raw(context.cast::<T>()) });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tch::{Device, Kind};

    use super::*;

    #[test]
    fn gradients_land_in_the_buffer_and_say_when() {
        let flat = Tensor::zeros([6], (Kind::Float, Device::Cpu));
        let weight = Tensor::from_slice(&[1f32, 2.0, 3.0]);
        let calls = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&calls);
        let leaf = accumulate(&[weight], &[flat.narrow(0, 2, 3)], move || {
            counter.fetch_add(1, Ordering::SeqCst);
        })
        .unwrap()
        .remove(0);
        for expected in [1usize, 2] {
            // The loss uses the leaf twice, but its gradient is complete only once.
            ((&leaf * &leaf).sum(Kind::Float) + (&leaf * 3.0).sum(Kind::Float)).backward();
            assert_eq!(calls.load(Ordering::SeqCst), expected);
        }
        let values = Vec::<f32>::try_from(&flat).unwrap();
        assert_eq!(values, [0.0, 0.0, 10.0, 14.0, 18.0, 0.0]);
        drop(leaf);
        assert_eq!(Arc::strong_count(&calls), 1, "the hook went with its leaf");
    }

    #[test]
    fn a_gradient_of_another_shape_is_an_error_and_not_a_crash() {
        let [weight, buffer] = [2, 3].map(|n| Tensor::zeros([n], (Kind::Float, Device::Cpu)));
        let error = accumulate(&[weight], &[buffer], || ()).unwrap_err();
        assert!(error.to_string().contains("the shape of its weight"), "{error}");
    }

    #[test]
    fn gradients_of_mixed_kinds_arrive_before_the_pass_reaches_earlier_layers() {
        let weights = [Kind::Float, Kind::BFloat16, Kind::Float]
            .map(|kind| Tensor::full([1], 2.0, (kind, Device::Cpu)));
        let flat = Tensor::zeros([3], (Kind::Float, Device::Cpu));
        let buffers = flat.split(1, 0);
        let (sender, order) = std::sync::mpsc::channel();
        let [late, early] = [1..3, 0..1].map(|layer| {
            let sender = sender.clone();
            let first = layer.start;
            accumulate(&weights[layer.clone()], &buffers[layer], move || {
                sender.send(first).unwrap()
            })
            .unwrap()
        });
        (early[0].square() * &late[0] + &late[1]).backward();
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [1, 0]);
        assert_eq!(Vec::<f32>::try_from(&flat).unwrap(), [8.0, 4.0, 1.0]);
    }
}
