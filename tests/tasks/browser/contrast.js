/* Returns the lowest contrast ratio between any text and its background, and that text. WCAG 2.2, section 1.4.3, requires 4.5. */
const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
function parts(color) {
  canvas.clearRect(0, 0, 1, 1);
  canvas.fillStyle = color;
  canvas.fillRect(0, 0, 1, 1);
  const [red, green, blue, alpha] = canvas.getImageData(0, 0, 1, 1).data;
  return [red, green, blue, alpha / 255];
}
const over = ([red, green, blue, alpha], ground) => [red, green, blue].map((part, at) => part * alpha + ground[at] * (1 - alpha));
const linear = part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
const luminance = color => color.reduce((sum, part, at) => sum + linear(part / 255) * [0.2126, 0.7152, 0.0722][at], 0);

let lowest = [Infinity, ""];
const top = document.querySelector("dialog[open]") ?? document.body;
for (const element of top.querySelectorAll(":not(script, style)")) {
  const text = [...element.childNodes].filter(node => node.nodeType == Node.TEXT_NODE).map(node => node.data).join("").trim();
  if (!text || !element.checkVisibility({ opacityProperty: true })) continue;
  let ground = [255, 255, 255], opacity = 1;
  const around = [];
  for (let at = element; at; at = at.parentElement) around.unshift(getComputedStyle(at));
  for (const style of around) {
    ground = over(parts(style.backgroundColor), ground);
    opacity *= style.opacity;
  }
  const [red, green, blue, alpha] = parts(getComputedStyle(element)[element instanceof SVGElement ? "fill" : "color"]);
  const [light, dark] = [over([red, green, blue, alpha * opacity], ground), ground].map(luminance).sort((a, b) => b - a);
  const ratio = (light + 0.05) / (dark + 0.05);
  if (ratio < lowest[0]) lowest = [ratio, text];
}
return lowest;
