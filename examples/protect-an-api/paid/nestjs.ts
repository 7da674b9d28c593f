import { Controller, HttpCode, Module, Post, Req, UnprocessableEntityException, UseGuards } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import type { Request } from "express";
import { Client, nestGuard } from "quorate";
import { customerOf } from "./customers.js";
import { drain, idempotencyKey, once } from "./orders.js";
import { makeReport } from "./reports.js";

export const client = new Client({ url: process.env.QUORATE_URL });
const limits = [{ policy: "monthly" }, { policy: "burst" }, { policy: "service", key: () => "everyone" }];
export const bill = nestGuard({ client, limits, key: customerOf, requestId: idempotencyKey, refundOn: (status) => status >= 400 });

@Controller()
export class ReportsController {
  @Post("reports") @HttpCode(200) @UseGuards(bill)
  create(@Req() request: Request) {
    const topic = request.body?.topic;
    if (typeof topic !== "string") throw new UnprocessableEntityException("Send a topic");
    return once(customerOf(request), request.res?.locals.quorate.requestId, () => makeReport(topic));
  }
}

@Module({ controllers: [ReportsController] })
export class AppModule {}

if (process.argv[1] === import.meta.filename) {
  const app = await NestFactory.create(AppModule);
  await app.listen(process.env.PORT ?? 3000, "127.0.0.1");
  process.once("SIGTERM", () => drain(() => app.close(), client));
}
