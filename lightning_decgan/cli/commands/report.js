"use strict";

/** Shows in all charts of a part of the page what every curve was at a step. */
function pointAt(part, step) {
  for (const chart of part.querySelectorAll(".chart")) {
    const width = chart.querySelector(".area").width.baseVal.value;
    const cursor = chart.querySelector(".cursor");
    cursor.setAttribute("transform", `translate(${(step / part.dataset.steps) * width})`);
    cursor.style.visibility = step === part.dataset.steps ? "hidden" : "visible";
    for (const value of chart.querySelectorAll("[data-points]")) {
      const distance = ([at]) => Math.abs(at - step);
      const points = JSON.parse(value.dataset.points);
      value.textContent = points.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest))[1];
    }
  }
}

/** What the reader has chosen; it outlives a reload, which happens often while a run trains. */
const chosen = history.state ?? {};
function choose(key, value) {
  chosen[key] = value;
  history.replaceState(chosen, "");
}

for (const part of document.querySelectorAll("[data-steps]")) {
  let step = part.dataset.steps;
  const slider = part.querySelector("input");
  if (slider) {
    const pictures = [...part.querySelectorAll(".samples img")];
    const show = () => {
      pictures.forEach((picture, number) => (picture.hidden = number !== slider.valueAsNumber));
      const shown = pictures[slider.value].dataset.step;
      const text = Number(shown).toLocaleString("en");
      part.querySelector("output").textContent = text;
      slider.setAttribute("aria-valuetext", `${text} steps`);
      // curves go on after the last picture
      step = slider.value === slider.max ? part.dataset.steps : shown;
      pointAt(part, step);
    };
    slider.value = chosen[part.id] ?? slider.max;
    slider.addEventListener("input", () => {
      choose(part.id, slider.value === slider.max ? undefined : slider.value);
      show();
    });
    show();
  }
  for (const area of part.querySelectorAll(".area")) {
    area.addEventListener("pointermove", (event) => {
      const { left, width } = area.getBoundingClientRect();
      pointAt(part, ((event.clientX - left) / width) * part.dataset.steps);
    });
    area.addEventListener("pointerleave", () => pointAt(part, step));
  }
}

document.querySelectorAll("details").forEach((details, number) => {
  details.open = chosen[`details ${number}`] ?? false;
  details.addEventListener("toggle", () => choose(`details ${number}`, details.open));
});

if (document.body.dataset.refresh) {
  setTimeout(() => location.reload(), 1000 * document.body.dataset.refresh);
}
