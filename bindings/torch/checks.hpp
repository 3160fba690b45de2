// Checks of the tensors of serry.ep. Each throws ValueError with the argument's name, which its caller turns into an error on all ranks.
#pragma once

#include <torch/csrc/utils/pybind.h>

#include <numeric>
#include <optional>
#include <variant>

namespace serry::checks {

namespace py = pybind11;

using On = std::optional<c10::Device>; // without one, any device will do
using Types = c10::ArrayRef<at::ScalarType>;
using Size = std::variant<int64_t, std::string_view>; // a name stands for any size
using Shape = c10::ArrayRef<Size>;

constexpr at::ScalarType RowTypes[] = {at::kFloat, at::kBFloat16, at::kHalf},
                         IdTypes[] = {at::kLong, at::kInt}; // the former as serry_dtype
constexpr int64_t MaxHidden = 1 << 24;

template <class... Parts> [[noreturn]] void refuse(const Parts&... parts) { throw py::value_error(c10::str(parts...)); }

inline std::string text(py::handle value) { return py::str(value); }

inline int64_t within(const char* name, int64_t n, int64_t low, int64_t high = INT32_MAX) {
  if (n < low || n > high) refuse(name, " must be an integer from ", low, " to ", high, ", but is ", n);
  return n;
}

inline int64_t number(const char* name, py::handle value, int64_t low, int64_t high = INT32_MAX) {
  const int64_t n = PyLong_AsLongLong(value.ptr());
  if (n != -1 || !PyErr_Occurred()) return within(name, n, low, high);
  PyErr_Clear();
  refuse(name, " must be an integer from ", low, " to ", high, ", but is ", text(py::repr(value)));
}

// layer returns serry_ep_batch.layer for a layer number or None.
inline uint64_t layer(py::handle value) { return value.is_none() ? 0 : number("layer", value, 0, 65534) + 1; }

inline std::string type_name(py::handle value) { return text(py::type::of(value).attr("__name__")); }

// is_plain reports whether a tensor's values are all in its memory. That is not so for a subclass with __torch_dispatch__, a lazily
// negated view, a zero tensor without memory, a nested tensor, a tensor inside torch.func, or one with a tangent.
inline bool is_plain(const at::Tensor& t) {
  using enum c10::DispatchKey;
  static constexpr c10::DispatchKeySet indirect(
      {Python, Negative, ZeroTensor, NestedTensor, Functionalize, FuncTorchBatched, FuncTorchGradWrapper, Batched});
  return !t.key_set().has_any(indirect) && !(t.unsafeGetTensorImpl()->autograd_meta() && t._fw_grad(0).defined());
}

// plain_copy lets torch compute the values of a tensor that is not plain. It waits for the result of a functional collective.
[[gnu::cold]] inline at::Tensor plain_copy(std::string_view name, py::handle value) {
  try {
    auto copy = THPVariable_Unpack(value.ptr()).clone();
    if (is_plain(copy)) return copy;
  } catch (const py::error_already_set& e) {
    if (!e.matches(PyExc_Exception)) throw;
    refuse(name, " cannot be read: ", e.what());
  } catch (const std::exception& e) {
    PyErr_Clear();
    refuse(name, " cannot be read: ", e.what());
  }
  refuse(name, " must be a plain tensor, but is a ", type_name(value), " that wraps others, is nested or has a tangent");
}

// fits_storage reports whether a tensor lies within its storage, which a program can free or shrink.
inline bool fits_storage(const at::Tensor& t) {
  if (!t.numel()) return true;
  int64_t last = t.storage_offset() + t.numel() - 1;
  if (!t.is_contiguous())
    last = std::inner_product(t.sizes().begin(), t.sizes().end(), t.strides().begin(), t.storage_offset(), std::plus(),
                              [](int64_t size, int64_t stride) { return (size - 1) * stride; });
  return (last + 1) * t.itemsize() <= t.storage().nbytes();
}

// tensor returns value as a plain, contiguous tensor.
inline at::Tensor tensor(std::string_view name, py::handle value, Types types, Shape shape, On on) {
  if (!THPVariable_Check(value.ptr())) refuse(name, " must be a tensor, but is ", value.is_none() ? "None" : "a " + type_name(value));
  const auto& given = THPVariable_Unpack(value.ptr());
  const auto copy = C10_LIKELY(is_plain(given)) ? at::Tensor() : plain_copy(name, value);
  const auto& t = copy.defined() ? copy : given;
  if (t.layout() != at::kStrided || (on ? t.device() != *on : t.is_meta()))
    refuse(name, " must be a dense tensor on the device ", on ? on->str() : "cpu or a GPU", ", but is on ", t.device(), " with the layout ",
           text(value.attr("layout")));
  std::vector<std::string> wanted;
  if (std::ranges::find(types, t.scalar_type()) == types.end()) {
    for (const auto type : types) wanted.push_back(text(py::cast(type)));
    refuse(name, " must have the dtype ", c10::Join(" or ", wanted), ", but has ", text(value.attr("dtype")));
  }
  if (!fits_storage(t)) refuse(name, " exceeds its storage: was that freed?");
  const auto fits = [](int64_t has, const Size& want) { return want.index() == 1 || has == std::get<0>(want); };
  if (std::ranges::equal(t.sizes(), shape, fits)) return t.contiguous();
  for (const auto& size : shape) wanted.push_back(std::visit([](auto part) { return c10::str(part); }, size));
  refuse(name, " must have the shape [", c10::Join(", ", wanted), "], but has ", t.sizes());
}

// is_aligned reports whether a checked tensor is aligned to its elements. The library need not ask the driver about such a tensor.
inline bool is_aligned(const at::Tensor& t) { return !t.numel() || reinterpret_cast<uintptr_t>(t.storage().data()) % t.itemsize() == 0; }

// target checks a tensor that is written in place, and tells autograd of the write. A backward pass that needs the old values raises.
inline at::Tensor target(std::string_view name, py::handle value, Types types, Shape shape, On on) {
  auto t = tensor(name, value, types, shape, on);
  if (!t.is_same(THPVariable_Unpack(value.ptr()))) refuse(name, " must be contiguous, and a plain tensor");
  if (t.requires_grad() && c10::GradMode::is_enabled()) refuse(name, " is written in place, so it must not require a gradient");
  if (!t.is_inference()) t.unsafeGetTensorImpl()->bump_version();
  return t;
}

// rows returns x, which is not quantised.
inline at::Tensor rows(py::handle x, Size count, On on) {
  auto t = tensor("x", x, RowTypes, {count, "hidden"}, on);
  within("the hidden size of x", t.size(1), 1, MaxHidden);
  return t;
}

// ids returns topk_idx in int64.
inline at::Tensor ids(py::handle value, Size count, On on) {
  const auto t = tensor("topk_idx", value, IdTypes, {count, "top_k"}, on);
  within("the second dimension of topk_idx", t.size(1), 1, 65535);
  return t.scalar_type() == at::kLong ? t : t.to(at::kLong);
}

// weights returns topk_weights in float32.
inline at::Tensor weights(py::handle value, Shape shape, On on) {
  const auto t = tensor("topk_weights", value, RowTypes, shape, on);
  return t.scalar_type() == at::kFloat ? t : t.to(at::kFloat);
}

// results returns the input of a combine, which has its own width and type.
inline at::Tensor results(std::string_view name, py::handle value, at::IntArrayRef count, On on) {
  c10::SmallVector<Size, 3> shape(count.begin(), count.end());
  const auto* given = THPVariable_Check(value.ptr()) ? &THPVariable_Unpack(value.ptr()) : nullptr;
  const bool has_width = given && is_plain(*given) && given->dim() == std::ssize(count) + 1;
  shape.push_back(has_width ? Size(given->size(-1)) : Size("hidden"));
  auto t = tensor(name, value, RowTypes, shape, on);
  if (t.size(-1) < 1 || t.size(-1) > MaxHidden)
    refuse("the last dimension of ", name, " must be from 1 to ", MaxHidden, ", but is ", t.size(-1));
  return t;
}

} // namespace serry::checks
